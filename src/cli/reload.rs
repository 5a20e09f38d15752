//! SIGHUP: reloads the configuration file, the certificates and the secrets, and logs one line for
//! each field that has changed.

use super::descriptors;
use super::protection::Reloader;
use crate::actors::node::Auditor;
use crate::actors::users::{Reconfigure, UserStore};
use actix::Addr;
use quorate_base::error::Result;
use quorate_commands::settings::Settings;
use quorate_config::{Config, ReloadEffect};
use quorate_console::audit::AuditOutcome;
use std::sync::Arc;
use std::time::Duration;
use tokio::signal::unix::Signal;
use tokio::time::timeout;

/// A function that reads the configuration again, with the same command-line options applied.
pub(crate) type Reread = Box<dyn Fn() -> Result<Config>>;

/// The state that reloads need, for the nodes of this process.
pub(super) struct Reloads {
    pub(super) reread: Reread,
    /// The configuration in force, before it was fitted to the open file limit.
    pub(super) config: Config,
    pub(super) credentials: Vec<Reloader>,
    pub(super) stores: Vec<Addr<UserStore>>,
    pub(super) auditors: Vec<Auditor>,
}

impl Reloads {
    /// Reloads on each SIGHUP. Also checks certificate expiry once a day.
    pub(super) async fn run(mut self, mut hangups: Signal) {
        loop {
            self.credentials.iter().for_each(Reloader::warn_of_expiry);
            match timeout(Duration::from_hours(24), hangups.recv()).await {
                Ok(Some(())) => {}
                Ok(None) => return,
                Err(_) => continue,
            }
            if let Err(error) = self.reload_file().await {
                log::error!(target: "node", "cannot reload the configuration, nothing was applied: {error}");
            }
            match self.credentials.iter().try_for_each(|node| node.reload(&self.config)) {
                Ok(()) => {
                    log::info!(target: "node", "reloaded certificates and secrets");
                    self.audit("certificates and secrets");
                }
                Err(error) => {
                    log::error!(target: "node", "cannot reload certificates and secrets, keeping the old ones: {error}")
                }
            }
        }
    }

    async fn reload_file(&mut self) -> Result<()> {
        let mut config = self.config.clone();
        let changes = config.reload(&(self.reread)()?);
        let mut fitted = config.clone();
        descriptors::fit_limits(&mut fitted, self.stores.len())?;
        log::set_max_level(config.log_level);
        self.config = config;
        let (fitted, mut settings) = (Arc::new(fitted), Settings::default());
        for store in &self.stores {
            // The request fails only if the node is stopping.
            settings = store.send(Reconfigure(fitted.clone())).await.unwrap_or_default();
        }
        if changes.is_empty() {
            log::info!(target: "node", "reloaded the configuration: no field has changed");
        }
        for (field, effect) in &changes {
            report(field, effect, &settings);
            if matches!(effect, ReloadEffect::Applied(_)) {
                self.audit(field);
            }
        }
        Ok(())
    }

    /// Records a reload without waiting, because it may be the remedy for a lost quorum.
    fn audit(&self, target: &str) {
        for auditor in &self.auditors {
            actix_rt::spawn(auditor.clone().record("reload", target.into(), AuditOutcome::Ok));
        }
    }
}

fn report(field: &str, effect: &ReloadEffect, settings: &Settings) {
    match effect {
        ReloadEffect::Applied(Some(name)) if settings.overrides().any(|[one, ..]| one == name) => {
            log::warn!(
                target: "node",
                "{field} changed: overridden by CONFIG SET, run CONFIG RESET {name} to apply it"
            );
        }
        ReloadEffect::Applied(_) => log::info!(target: "node", "{field} changed: applied"),
        ReloadEffect::NeedsAclLoad => {
            log::warn!(target: "node", "{field} changed: needs ACL LOAD or a restart");
        }
        ReloadEffect::NeedsApply => {
            log::warn!(target: "node", "{field} changed: only `admin apply` applies this field");
        }
        ReloadEffect::NeedsRestart => {
            log::warn!(target: "node", "{field} changed: needs a restart")
        }
    }
}
