//! Replacements of a function library while clients call it. Each version returns its number.

use super::writes::Versions;
use crate::client::{Checked, Client, Request, ensure, tick};
use crate::run::Context;
use futures::future::{try_join, try_join_all};
use quorate_resp::Value;
use std::cell::RefCell;

pub async fn run(context: &Context) -> Checked {
    let versions = RefCell::new(Versions::default());
    let mut loader = Client::new(context, "loader");
    let loads = async {
        while loader.proceed().await? {
            if loader.rng.one_in(5) {
                let version = tick();
                let library = format!(
                    "#!lua name=lib\nredis.register_function('version', function(keys) \
                     for _, key in ipairs(keys) do redis.call('incr', key) end return {version} end)"
                );
                let call =
                    loader.call(Request::of(["FUNCTION", "LOAD", "REPLACE", &library])).await?;
                versions.borrow_mut().finish(version, &call);
            }
        }
        Ok(())
    };
    let callers = Client::several(context, "caller", 3).map(async |mut client| {
        while client.proceed().await? {
            let keys = client.rng.pick(&["0", "1 calls:a", "2 calls:a calls:b"]);
            let request = Request::new(format!("FCALL version {keys}"));
            let call = client.call(request.allowing(&["ERR Function not found"])).await?;
            let version = match call.reply() {
                Some(Value::Int(version)) => version.unsigned_abs(),
                Some(_) => 0,
                None => continue,
            };
            let is_stale = versions.borrow().is_stale(version, call.called);
            ensure!(!is_stale, "no node runs a replaced library", "version {version} ran");
        }
        Ok(())
    });
    try_join(loads, try_join_all(callers)).await.map(drop)
}
