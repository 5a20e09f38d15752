//! The reply of `FT.INFO`.
//!
//! Libraries parse it by position, so it has Redis's items in Redis's order. An item that describes a structure
//! which we do not have is 0.

use crate::reply::Reply;
use quorate_search::IndexStatistics;
use quorate_search::schema::{FieldKind, IndexSchema, Language, SchemaField};

/// One value of the reply.
enum InfoItem {
    Text(Vec<u8>),
    Count(u64),
    Real(f64),
    List(Vec<InfoItem>),
    Map(InfoPairs),
    /// The options of a field, and its flags. In RESP2 they form one flat list.
    Attribute(InfoPairs, Vec<&'static str>),
}

type InfoPairs = Vec<(String, InfoItem)>;

fn text(text: impl AsRef<[u8]>) -> InfoItem {
    InfoItem::Text(text.as_ref().to_vec())
}

fn texts<T: AsRef<[u8]>>(all: impl IntoIterator<Item = T>) -> InfoItem {
    InfoItem::List(all.into_iter().map(text).collect())
}

fn pairs<'a>(all: impl IntoIterator<Item = (&'a str, InfoItem)>) -> InfoPairs {
    all.into_iter().map(|(name, item)| (name.to_owned(), item)).collect()
}

fn zeros(names: &[&str]) -> InfoItem {
    InfoItem::Map(pairs(names.iter().map(|name| (*name, InfoItem::Count(0)))))
}

/// Writes the reply for an index with these figures.
pub(super) fn put_info(schema: &IndexSchema, figures: &IndexStatistics, reply: &mut Reply<'_>) {
    let megabytes = |bytes: u64| InfoItem::Real(bytes as f64 / f64::from(1 << 20));
    let ratio = |one: u64, other: u64| InfoItem::Real(one as f64 / other.max(1) as f64);
    let other_bytes = figures.bytes.saturating_sub(figures.vector_bytes);
    let (key, error) =
        figures.last_failure.as_ref().map_or(("N/A", "N/A"), |(key, error)| (key, error));
    let mut all = pairs([
        ("index_name", text(&schema.name)),
        ("index_options", texts(&schema.hints)),
        ("index_definition", definition(schema)),
        ("attributes", InfoItem::List(schema.fields.iter().map(attribute).collect())),
        ("num_docs", InfoItem::Count(figures.documents)),
        ("max_doc_id", InfoItem::Count(figures.documents)),
        ("num_terms", InfoItem::Count(figures.terms)),
        ("num_records", InfoItem::Count(figures.records)),
        ("inverted_sz_mb", megabytes(other_bytes)),
        ("vector_index_sz_mb", megabytes(figures.vector_bytes)),
        ("total_inverted_index_blocks", InfoItem::Count(0)),
        ("offset_vectors_sz_mb", InfoItem::Real(0.0)),
        ("doc_table_size_mb", InfoItem::Real(0.0)),
        ("sortable_values_size_mb", InfoItem::Real(0.0)),
        ("key_table_size_mb", InfoItem::Real(0.0)),
        ("tag_overhead_sz_mb", InfoItem::Real(0.0)),
        ("text_overhead_sz_mb", InfoItem::Real(0.0)),
        ("total_index_memory_sz_mb", megabytes(figures.bytes)),
        ("geoshapes_sz_mb", InfoItem::Real(0.0)),
        ("records_per_doc_avg", ratio(figures.records, figures.documents)),
        ("bytes_per_record_avg", ratio(other_bytes, figures.records)),
        ("offsets_per_term_avg", InfoItem::Real(0.0)),
        ("offset_bits_per_record_avg", InfoItem::Real(0.0)),
        ("hash_indexing_failures", InfoItem::Count(figures.failures)),
        ("total_indexing_time", InfoItem::Real(0.0)),
        ("indexing", InfoItem::Count((figures.keys_left > 0).into())),
        ("percent_indexed", InfoItem::Real(figures.progress())),
        ("number_of_uses", InfoItem::Count(0)),
        ("cleaning", InfoItem::Count(0)),
        (
            "gc_stats",
            zeros(&[
                "bytes_collected",
                "total_ms_run",
                "total_cycles",
                "average_cycle_time_ms",
                "last_run_time_ms",
                "gc_numeric_trees_missed",
                "gc_blocks_denied",
            ]),
        ),
        ("cursor_stats", zeros(&["global_idle", "global_total", "index_capacity", "index_total"])),
    ]);
    if schema.has_own_stop_words {
        all.extend(pairs([("stopwords_list", texts(&schema.stop_words))]));
    }
    let errors = [
        ("indexing failures", InfoItem::Count(figures.failures)),
        ("last indexing error", text(error)),
        ("last indexing error key", text(key)),
        ("background indexing status", text("OK")),
    ];
    let name = |field: &SchemaField| {
        InfoItem::Map(pairs([
            ("identifier", text(&field.identifier)),
            ("attribute", text(&field.name)),
        ]))
    };
    all.extend(pairs([
        ("dialect_stats", zeros(&["dialect_1", "dialect_2", "dialect_3", "dialect_4"])),
        ("Index Errors", InfoItem::Map(pairs(errors))),
        ("field statistics", InfoItem::List(schema.fields.iter().map(name).collect())),
    ]));
    put(&InfoItem::Map(all), reply);
}

fn definition(schema: &IndexSchema) -> InfoItem {
    let all = [
        ("key_type", Some(text(if schema.is_json { "JSON" } else { "HASH" }))),
        ("prefixes", Some(texts(&schema.prefixes))),
        ("filter", schema.filter.as_ref().map(|filter| text(&filter.text))),
        (
            "default_language",
            (schema.language != Language::default()).then(|| text(schema.language.name())),
        ),
        ("language_field", schema.language_field.as_ref().map(text)),
        ("default_score", Some(InfoItem::Real(schema.score))),
        ("score_field", schema.score_field.as_ref().map(text)),
        ("payload_field", schema.payload_field.as_ref().map(text)),
        ("indexes_all", Some(text("false"))),
    ];
    InfoItem::Map(pairs(all.into_iter().filter_map(|(name, item)| Some((name, item?)))))
}

fn attribute(field: &SchemaField) -> InfoItem {
    let mut options = pairs([
        ("identifier", text(&field.identifier)),
        ("attribute", text(&field.name)),
        ("type", text(field.kind.name())),
    ]);
    let (mut is_case_sensitive, mut is_unstemmed) = (false, false);
    match &field.kind {
        FieldKind::Text(own) => {
            options.extend(pairs([("WEIGHT", InfoItem::Real(own.weight))]));
            is_unstemmed = !own.is_stemmed;
        }
        FieldKind::Tag(own) => {
            options.extend(pairs([("SEPARATOR", text(own.separator.as_slice()))]));
            is_case_sensitive = own.is_case_sensitive;
        }
        FieldKind::Vector(own) => {
            options.extend(pairs([
                ("algorithm", text(&own.algorithm)),
                ("data_type", text(own.element.name)),
                ("dim", InfoItem::Count(own.dimensions as u64)),
                ("distance_metric", text(own.metric.name())),
            ]));
            let defaults: &[_] =
                if own.algorithm == "HNSW" { &[("M", 16), ("ef_construction", 200)] } else { &[] };
            for (name, default) in defaults {
                let given = own.tuning.iter().find(|(option, _)| option.eq_ignore_ascii_case(name));
                options.extend(pairs([(
                    *name,
                    InfoItem::Count(
                        given.and_then(|(_, value)| value.parse().ok()).unwrap_or(*default),
                    ),
                )]));
            }
        }
        FieldKind::Numeric | FieldKind::Geo => {}
    }
    let flags = [
        ("CASESENSITIVE", is_case_sensitive),
        ("SORTABLE", field.is_sortable),
        (
            "UNF",
            field.is_unnormalised || field.is_sortable && matches!(field.kind, FieldKind::Numeric),
        ),
        ("NOSTEM", is_unstemmed),
        ("NOINDEX", field.is_unindexed),
        ("WITHSUFFIXTRIE", field.has_suffix_trie),
        ("INDEXEMPTY", field.indexes_empty),
        ("INDEXMISSING", field.indexes_missing),
    ];
    InfoItem::Attribute(
        options,
        flags.into_iter().filter_map(|(name, is_set)| is_set.then_some(name)).collect(),
    )
}

fn put(item: &InfoItem, reply: &mut Reply<'_>) {
    match item {
        InfoItem::Text(text) => reply.bulk(text),
        InfoItem::Count(count) => reply.count(*count as usize),
        InfoItem::Real(number) => reply.double(*number),
        InfoItem::List(all) => {
            reply.array(all.len());
            all.iter().for_each(|item| put(item, reply));
        }
        InfoItem::Map(all) => {
            reply.map(all.len());
            put_pairs(all, reply);
        }
        InfoItem::Attribute(options, flags) => {
            if reply.resp3() {
                reply.map(options.len() + 1);
                put_pairs(options, reply);
                reply.simple("flags");
                reply.array(flags.len());
            } else {
                reply.array(2 * options.len() + flags.len());
                put_pairs(options, reply);
            }
            flags.iter().for_each(|flag| reply.simple(flag));
        }
    }
}

fn put_pairs(all: &InfoPairs, reply: &mut Reply<'_>) {
    for (name, item) in all {
        reply.simple(name);
        put(item, reply);
    }
}
