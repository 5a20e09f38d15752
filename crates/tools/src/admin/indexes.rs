//! Recreates search indexes in the cluster, from a backup or from another server.
//!
//! Only definitions are transferred, because each node builds its indexes from its keys.

use super::retry::{Request, RetryingClient};
use super::{call, show_key, unexpected_reply};
use crate::link::Link;
use crate::output::{self, Failure};
use quorate_resp::Value;
use quorate_search::catalog::{IndexCatalog, is_already_done};

/// The items of `index_definition` in `FT.INFO`, and the options of `FT.CREATE` that set them.
const OPTIONS: [(&str, &str); 7] = [
    ("key_type", "ON"),
    ("filter", "FILTER"),
    ("default_language", "LANGUAGE"),
    ("language_field", "LANGUAGE_FIELD"),
    ("default_score", "SCORE"),
    ("score_field", "SCORE_FIELD"),
    ("payload_field", "PAYLOAD_FIELD"),
];

/// Creates the indexes and aliases of an encoded catalog. An index whose name is taken stays as it is.
pub(super) fn restore(
    client: &mut RetryingClient<'_>,
    table: u64,
    catalog: &[u8],
) -> Result<(), Failure> {
    for index in IndexCatalog::decode(catalog).map_err(|error| error.0)?.indexes {
        let arguments = index.arguments.iter().map(|argument| argument.to_vec());
        apply(client, table, &[b"FT.CREATE".to_vec()].into_iter().chain(arguments).collect())?;
        for alias in &index.aliases {
            apply(
                client,
                table,
                &vec![b"FT.ALIASUPDATE".to_vec(), alias.to_vec(), index.name().to_vec()],
            )?;
        }
    }
    Ok(())
}

/// Creates the indexes of a source in `table`. Redis has indexes only in database 0, and does not list their aliases.
/// An index with a feature that is left out only causes a warning, because no data depends on it.
pub(super) fn copy(
    source: &mut Link,
    client: &mut RetryingClient<'_>,
    table: u64,
) -> Result<(), Failure> {
    // A server without the search module has no indexes.
    let Value::Array(names) = call(source, &["FT._LIST"])? else { return Ok(()) };
    for name in names.iter().filter_map(word) {
        let info = call(source, &["FT.INFO", &String::from_utf8_lossy(&name)])?;
        let request = create_request(&info).ok_or_else(|| unexpected_reply(&info));
        output::eprint_line(&match request.and_then(|request| apply(client, table, &request)) {
            Ok(()) => format!(
                "copied the index {:?}; add any aliases of it with FT.ALIASADD",
                show_key(&name)
            ),
            Err(reason) => format!(
                "warning: the index {:?} is not copied: {}",
                show_key(&name),
                reason.message
            ),
        });
    }
    Ok(())
}

fn apply(client: &mut RetryingClient<'_>, table: u64, request: &Request) -> Result<(), Failure> {
    match client.reply_in(table, request)? {
        Value::Error(error) if !is_repetition(&error) => {
            Err(Failure::from_reply(&error).about("search indexes"))
        }
        _ => Ok(()),
    }
}

/// Returns whether a change of an index has failed only because it had been made before.
pub(super) fn is_repetition(error: &str) -> bool {
    is_already_done(error.as_bytes()) || error.starts_with("Duplicate field in schema")
}

fn word(value: &Value) -> Option<Vec<u8>> {
    match value {
        Value::Simple(text) => Some(text.clone().into()),
        Value::Bulk(bytes) => Some(bytes.clone()),
        Value::Int(number) => Some(number.to_string().into()),
        _ => None,
    }
}

fn words(value: &Value) -> Option<Request> {
    let Value::Array(all) = value else { return None };
    all.iter().map(word).collect()
}

/// Returns an item of a list of names and values.
fn item<'v>(pairs: &'v Value, name: &str) -> Option<&'v Value> {
    let Value::Array(pairs) = pairs else { return None };
    pairs
        .as_chunks()
        .0
        .iter()
        .find(|[own, _]| word(own).is_some_and(|own| own == name.as_bytes()))
        .map(|[_, value]| value)
}

/// Returns a list with its keyword and its length, as in `PREFIX 2 a b`.
fn counted(keyword: &[u8], list: Request) -> Request {
    [vec![keyword.to_vec(), list.len().to_string().into()], list].concat()
}

/// Returns the `FT.CREATE` for a RESP2 reply to `FT.INFO`.
fn create_request(info: &Value) -> Option<Request> {
    let (definition, Value::Array(attributes)) =
        (item(info, "index_definition")?, item(info, "attributes")?)
    else {
        return None;
    };
    let mut request = vec![b"FT.CREATE".to_vec(), word(item(info, "index_name")?)?];
    for (name, option) in OPTIONS {
        request.extend(
            item(definition, name)
                .and_then(word)
                .into_iter()
                .flat_map(|value| [option.into(), value]),
        );
    }
    request.extend(counted(b"PREFIX", words(item(definition, "prefixes")?)?));
    request.extend(
        item(info, "stopwords_list")
            .and_then(words)
            .map(|list| counted(b"STOPWORDS", list))
            .unwrap_or_default(),
    );
    request.push(b"SCHEMA".to_vec());
    for attribute in attributes {
        let attribute = words(attribute)?;
        let [_, identifier, _, name, _, kind, options @ ..] = &attribute[..] else { return None };
        request.extend([identifier.clone(), b"AS".to_vec(), name.clone(), kind.clone()]);
        request.extend(match (&kind[..], options) {
            (b"VECTOR", [_, algorithm, _, element, _, dimensions, _, metric, rest @ ..]) => {
                let own = [b"TYPE", &element[..], b"DIM", dimensions, b"DISTANCE_METRIC", metric]
                    .map(Vec::from);
                let flags = rest.iter().filter(|option| *option == b"INDEXMISSING").cloned();
                counted(algorithm, own.into()).into_iter().chain(flags).collect()
            }
            // The tags of a JSON document have no separator by default.
            (b"TAG", [_, separator, flags @ ..]) if separator.is_empty() => flags.to_vec(),
            _ => options.to_vec(),
        });
    }
    Some(request)
}
