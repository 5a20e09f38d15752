//! The options and encoder of the `cjson` library, following the Lua CJSON 2.1 manual.

use super::buffer::Metered;
use super::stack::{Fallible, LuaType, Native, Stack, Thrown, upvalue};
use super::{json_reader, number};
use crate::settings::{DEPTH_MAX, JsonOptions};

const DEFAULTS: JsonOptions = JsonOptions {
    sparse_convert: 0,
    sparse_ratio: 2,
    sparse_safe: 10,
    encode_depth: DEPTH_MAX,
    encode_invalid: 0,
    precision: 14,
    keep_buffer: 1,
    decode_depth: DEPTH_MAX,
    decode_invalid: 1,
};

const SWITCH: [&str; 3] = ["off", "on", "null"];

/// The valid values of an option.
#[derive(Clone, Copy)]
enum OptionValues {
    /// One of the first `n` entries of [`SWITCH`].
    Switch(usize),
    Between(i32, i32),
}

const FLAG: OptionValues = OptionValues::Switch(2);
const COUNT: OptionValues = OptionValues::Between(0, i32::MAX);
const DEPTH: OptionValues = OptionValues::Between(1, i32::MAX);

type OptionField = (OptionValues, fn(&mut JsonOptions) -> &mut i32);

/// The library's functions. Each has its instance number as its upvalue.
const FUNCTIONS: [(&str, Native); 10] = [
    ("encode", encode),
    ("decode", |lua| json_reader::decode(lua, options(lua))),
    ("encode_sparse_array", |lua| {
        configure(
            lua,
            &[
                (FLAG, |all| &mut all.sparse_convert),
                (COUNT, |all| &mut all.sparse_ratio),
                (COUNT, |all| &mut all.sparse_safe),
            ],
        )
    }),
    ("encode_max_depth", |lua| configure(lua, &[(DEPTH, |all| &mut all.encode_depth)])),
    ("decode_max_depth", |lua| configure(lua, &[(DEPTH, |all| &mut all.decode_depth)])),
    ("encode_number_precision", |lua| {
        configure(lua, &[(OptionValues::Between(1, 14), |all| &mut all.precision)])
    }),
    ("encode_keep_buffer", |lua| configure(lua, &[(FLAG, |all| &mut all.keep_buffer)])),
    ("encode_invalid_numbers", |lua| {
        configure(lua, &[(OptionValues::Switch(3), |all| &mut all.encode_invalid)])
    }),
    ("decode_invalid_numbers", |lua| configure(lua, &[(FLAG, |all| &mut all.decode_invalid)])),
    ("new", new),
];

pub(super) fn install(lua: &mut Stack<'_>) {
    install_instance(lua, 0);
}

fn install_instance(lua: &mut Stack<'_>, instance: usize) {
    for (name, native) in FUNCTIONS {
        lua.push_number(instance as f64);
        lua.push_native(native, 1);
        lua.set_field(-2, name);
    }
    lua.push_null();
    lua.set_field(-2, "null");
    lua.define_text("_NAME", "cjson");
    lua.define_text("_VERSION", "2.1.0");
}

fn new(lua: &mut Stack<'_>) -> Fallible<i32> {
    let instance = lua.settings().json.borrow().len().max(1);
    store(lua, instance, DEFAULTS);
    lua.budget().hold(size_of::<JsonOptions>());
    lua.push_table(0);
    install_instance(lua, instance);
    lua.spend(2000).map(|()| 1)
}

fn options(lua: &Stack<'_>) -> JsonOptions {
    *lua.settings().json.borrow().get(lua.number(upvalue(1)) as usize).unwrap_or(&DEFAULTS)
}

fn store(lua: &Stack<'_>, instance: usize, options: JsonOptions) {
    let mut all = lua.settings().json.borrow_mut();
    if all.len() <= instance {
        all.resize(instance + 1, DEFAULTS);
    }
    all[instance] = options;
}

/// Sets the options that were passed as arguments, and returns the current values of all `fields`
/// to the script.
fn configure(lua: &mut Stack<'_>, fields: &[OptionField]) -> Fallible<i32> {
    let count = fields.len() as i32;
    lua.require(lua.arguments() <= count, count + 1, "found too many arguments")?;
    let mut options = options(lua);
    for (at, &(values, field)) in (1..).zip(fields) {
        if !lua.is_omitted(at) {
            *field(&mut options) = check_option(lua, at, values)?;
            store(lua, lua.number(upvalue(1)) as usize, options);
        }
        match (values, *field(&mut options)) {
            (OptionValues::Between(..), value) => lua.push_number(value.into()),
            (_, value @ (0 | 1)) => lua.push_bool(value == 1),
            _ => lua.push_name("null"),
        }
    }
    Ok(count)
}

fn check_option(lua: &mut Stack<'_>, at: i32, values: OptionValues) -> Fallible<i32> {
    match values {
        OptionValues::Between(low, high) => {
            let value = lua.check_integer(at)? as i32;
            let reason = format!("expected integer between {low} and {high}");
            lua.require((low..=high).contains(&value), 1, &reason).map(|()| value)
        }
        OptionValues::Switch(_) if lua.kind(at) == LuaType::Boolean => Ok(lua.is_true(at).into()),
        OptionValues::Switch(count) => {
            let word = String::from_utf8_lossy(lua.check_bytes(at)?);
            match SWITCH[..count].iter().position(|known| *known == word) {
                Some(value) => Ok(value as i32),
                None => Err(lua.bad_argument(at, &format!("invalid option '{word}'"))),
            }
        }
    }
}

fn encode(lua: &mut Stack<'_>) -> Fallible<i32> {
    lua.require(lua.arguments() == 1, 1, "expected 1 argument")?;
    let options = options(lua);
    lua.push_copy(1);
    lua.push_built(|lua, out| JsonWriter { out, options }.value(lua, 0))
}

struct JsonWriter<'a, 'b> {
    out: &'a mut Metered<'b>,
    options: JsonOptions,
}

impl JsonWriter<'_, '_> {
    /// Pops the top value and writes it.
    fn value(&mut self, lua: &mut Stack<'_>, depth: i32) -> Fallible {
        match lua.kind(-1) {
            LuaType::String => self.string(lua, -1),
            LuaType::Number => self.number(lua, -1),
            LuaType::Boolean => self.out.put(lua, if lua.is_true(-1) { b"true" } else { b"false" }),
            LuaType::Nil | LuaType::Null => self.out.put(lua, b"null"),
            LuaType::Table => self.table(lua, depth + 1),
            kind => Err(serialise_error(lua, kind, "type not supported")),
        }?;
        lua.pop(1);
        Ok(())
    }

    fn table(&mut self, lua: &mut Stack<'_>, depth: i32) -> Fallible {
        if depth > self.options.encode_depth.min(DEPTH_MAX) || !lua.can_recurse() {
            return Err(lua.fail(format!("Cannot serialise, excessive nesting ({depth})")));
        }
        let table = lua.top();
        lua.unseal(table);
        let length = self.array_length(lua, table)?;
        if length > 0 {
            for index in 1..=length {
                self.out.put(lua, if index == 1 { b"[" } else { b"," })?;
                lua.push_element(table, index);
                self.value(lua, depth)?;
            }
            return self.out.put(lua, b"]");
        }
        self.out.put(lua, b"{")?;
        let mut separator: &[u8] = b"";
        lua.push_nil();
        while lua.advance(table)? {
            self.out.put(lua, std::mem::replace(&mut separator, b","))?;
            self.key(lua)?;
            self.value(lua, depth)?;
        }
        self.out.put(lua, b"}")
    }

    /// Returns the highest index of an array, or 0 if the table must be encoded as an object. An
    /// excessively sparse array is an error, unless the options convert it to an object.
    fn array_length(&self, lua: &mut Stack<'_>, table: i32) -> Fallible<i32> {
        let Some((count, highest)) = lua.indices(table)? else { return Ok(0) };
        let JsonOptions { sparse_ratio, sparse_safe, sparse_convert, .. } = self.options;
        if sparse_ratio == 0 || highest <= count.saturating_mul(sparse_ratio).max(sparse_safe) {
            return Ok(highest);
        }
        match sparse_convert {
            0 => Err(serialise_error(lua, LuaType::Table, "excessively sparse array")),
            _ => Ok(0),
        }
    }

    fn key(&mut self, lua: &mut Stack<'_>) -> Fallible {
        match lua.kind(-2) {
            LuaType::String => self.string(lua, -2)?,
            LuaType::Number => {
                self.out.put(lua, b"\"")?;
                self.number(lua, -2)?;
                self.out.put(lua, b"\"")?;
            }
            kind => return Err(serialise_error(lua, kind, "table key must be a number or string")),
        }
        self.out.put(lua, b":")
    }

    fn number(&mut self, lua: &mut Stack<'_>, at: i32) -> Fallible {
        let value = lua.number(at);
        lua.spend(100)?;
        match self.options.encode_invalid {
            0 if !value.is_finite() => {
                Err(serialise_error(lua, LuaType::Number, "must not be NaN or Inf"))
            }
            1 if value.is_nan() => self.out.put(lua, b"nan"),
            2 if !value.is_finite() => self.out.put(lua, b"null"),
            _ => self.out.put(lua, &number::print(value, self.options.precision as usize)),
        }
    }

    fn string(&mut self, lua: &Stack<'_>, at: i32) -> Fallible {
        let is_escaped = |byte: &u8| matches!(byte, 0..32 | b'"' | b'\\' | b'/' | 127);
        self.out.put(lua, b"\"")?;
        for mut rest in lua.bytes(at).unwrap_or_default().chunks(1 << 15) {
            while let Some(end) = rest.iter().position(is_escaped) {
                self.out.put(lua, &rest[..end])?;
                match json_reader::ESCAPES.iter().find(|(_, byte)| *byte == rest[end]) {
                    Some(&(letter, _)) => self.out.put(lua, &[b'\\', letter])?,
                    None => self.out.put(lua, format!("\\u{:04x}", rest[end]).as_bytes())?,
                }
                rest = &rest[end + 1..];
            }
            self.out.put(lua, rest)?;
        }
        self.out.put(lua, b"\"")
    }
}

fn serialise_error(lua: &mut Stack<'_>, kind: LuaType, reason: &str) -> Thrown {
    lua.fail(format!("Cannot serialise {}: {reason}", kind.name()))
}
