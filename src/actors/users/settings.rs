//! The settings in force on a node: its own configuration, overridden by the values that
//! `CONFIG SET` has stored in the cluster-wide record of the ACL users.
//!
//! Settings share the guarantees of [`quorate_acl::lease`]. A worker thread receives a revision's
//! settings before its lease, and before the node acknowledges the revision. So once
//! `CONFIG SET maxmemory 1gb` has returned, no thread has both a valid lease and the old limit.

use super::UserStore;
use crate::actors::messages::bucket::{SetSettings, SetUsers};
use crate::actors::worker;
use actix::{Context, Handler, Message, ResponseFuture};
use futures::future::join_all;
use quorate_commands::settings::Settings;
use quorate_config::Config;
use std::sync::Arc;

/// Replaces the node's configuration after a SIGHUP. The reply has the settings in force, and is
/// sent once all worker threads use them.
#[derive(Message)]
#[rtype(result = "Settings")]
pub struct Reconfigure(pub Arc<Config>);

impl UserStore {
    /// Returns the settings in force.
    pub fn settings(&self) -> Settings {
        self.settings.clone()
    }

    /// Recomputes the settings, logs the overrides that have changed, and updates the worker
    /// threads.
    pub(super) fn update_settings(&mut self) {
        let Some(own) = self.config.node(self.node) else { return };
        let mut settings = worker::settings(&self.config, own);
        for (name, value) in self.known.overrides() {
            if let Err(reason) = settings.apply(name, value) {
                log::warn!(target: "node", "ignoring the stored setting {name} '{value}': {reason}");
            }
        }
        log_changes(&self.settings, &settings);
        self.settings = settings;
        for bucket in self.router.iter().flat_map(|router| &router.buckets) {
            bucket.do_send(SetSettings(self.settings(), self.config.limits));
        }
    }
}

fn log_changes(before: &Settings, after: &Settings) {
    for row @ [name, value, configured] in after.overrides() {
        if !before.overrides().any(|earlier| earlier == row) {
            log::info!(
                target: "node",
                "{name} is '{value}' from CONFIG SET, which overrides the configured '{configured}'"
            );
        }
    }
    for [name, ..] in before.overrides() {
        if !after.overrides().any(|[other, ..]| other == name) {
            let value = after.get(name).unwrap_or_default();
            log::info!(target: "node", "{name} is the configured '{value}' again");
        }
    }
}

impl Handler<Reconfigure> for UserStore {
    type Result = ResponseFuture<Settings>;

    fn handle(&mut self, Reconfigure(config): Reconfigure, _: &mut Context<Self>) -> Self::Result {
        self.config = Arc::new(Config::clone(&config).with_schema(self.config.schema().clone()));
        self.update_settings();
        let buckets = self.router.iter().flat_map(|router| &router.buckets);
        let installed = join_all(buckets.map(|bucket| bucket.send(SetUsers(None))));
        let settings = self.settings();
        Box::pin(async move {
            installed.await;
            settings
        })
    }
}
