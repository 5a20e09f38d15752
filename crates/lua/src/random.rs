//! `math.random`, implemented with POSIX's `lrand48` as in Redis, but reseeded for each run.

use super::base::charge_and_delegate;
use super::stack::{Fallible, Stack};

pub(super) fn install(lua: &mut Stack<'_>) {
    lua.define(&[
        ("random", random),
        ("randomseed", randomseed),
        ("min", charge_and_delegate),
        ("max", charge_and_delegate),
    ]);
}

fn random(lua: &mut Stack<'_>) -> Fallible<i32> {
    let state = &lua.settings().random;
    state.set(state.get().wrapping_mul(0x5_deec_e66d).wrapping_add(11) % (1 << 48));
    let fraction = f64::from((state.get() >> 17) as i32 % i32::MAX) / f64::from(i32::MAX);
    let (low, high) = match lua.arguments() {
        0 => {
            lua.push_number(fraction);
            return Ok(1);
        }
        1 => (1, lua.check_integer(1)? as i32),
        2 => (lua.check_integer(1)? as i32, lua.check_integer(2)? as i32),
        _ => return Err(lua.fail("wrong number of arguments")),
    };
    lua.require(low <= high, lua.arguments(), "interval is empty")?;
    let (low, high) = (f64::from(low), f64::from(high));
    lua.push_number((fraction * (high - low + 1.0)).floor() + low);
    Ok(1)
}

fn randomseed(lua: &mut Stack<'_>) -> Fallible<i32> {
    let seed = lua.check_integer(1)? as u32;
    lua.settings().random.set(u64::from(seed) << 16 | 0x330e);
    Ok(0)
}
