//! Compares the commands with a model, on documents that grow beyond the packed form and shrink again.

use crate::tests::Cluster;
use proptest::prelude::*;
use std::fmt;

/// A document whose objects keep the order of their members.
#[derive(Clone, Debug)]
enum Model {
    Scalar(String),
    Array(Vec<Model>),
    Object(Vec<(String, Model)>),
}

impl fmt::Display for Model {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Model::Scalar(text) => f.write_str(text),
            Model::Array(all) => {
                write!(f, "[{}]", Vec::from_iter(all.iter().map(Model::to_string)).join(","))
            }
            Model::Object(all) => {
                let members = all.iter().map(|(name, value)| format!("\"{name}\":{value}"));
                write!(f, "{{{}}}", Vec::from_iter(members).join(","))
            }
        }
    }
}

impl Model {
    /// Descends by one child for each choice. Returns the path and the value there.
    fn descend(&mut self, choices: &[usize]) -> (String, &mut Model) {
        let len = match self {
            Model::Scalar(_) => 0,
            Model::Array(all) => all.len(),
            Model::Object(all) => all.len(),
        };
        let at = choices.first().and_then(|choice| choice.checked_rem(len));
        let (step, child) = match (self, at) {
            (Model::Array(all), Some(at)) => (format!("[{at}]"), &mut all[at]),
            (Model::Object(all), Some(at)) => (format!(".{}", all[at].0), &mut all[at].1),
            (value, _) => return ("$".into(), value),
        };
        let (rest, value) = child.descend(&choices[1..]);
        (format!("${step}{}", &rest[1..]), value)
    }

    fn increment_integers(&mut self) {
        match self {
            Model::Scalar(text) => {
                if let Ok(integer) = text.parse::<i64>() {
                    *text = (integer + 1).to_string();
                }
            }
            Model::Array(all) => all.iter_mut().for_each(Model::increment_integers),
            Model::Object(all) => all.iter_mut().for_each(|(_, value)| value.increment_integers()),
        }
    }
}

fn values() -> impl Strategy<Value = Model> {
    let integer = |number: i64| Model::Scalar(number.to_string());
    let leaf = prop_oneof![
        4 => (-300..70_000i64).prop_map(integer),
        2 => prop::sample::select(&["null", "true", "\"\"", "\"é\\n\""][..])
            .prop_map(|text| Model::Scalar(text.into())),
        1 => (0..6_000usize).prop_map(|len| Model::Scalar(format!("\"{}\"", "x".repeat(len)))),
        1 => (0..3_000i64).prop_map(move |len| Model::Array((0..len).map(integer).collect())),
        1 => (0..900i64).prop_map(move |len| {
            Model::Object((0..len).rev().map(|at| (format!("m{at}"), integer(at))).collect())
        }),
    ];
    leaf.prop_recursive(3, 12, 4, |inner| {
        let named =
            |all: Vec<Model>| (0..).zip(all).map(|(at, one)| (format!("m{at}"), one)).collect();
        prop_oneof![
            prop::collection::vec(inner.clone(), 0..4).prop_map(Model::Array),
            prop::collection::vec(inner, 0..4).prop_map(move |all| Model::Object(named(all))),
        ]
    })
}

/// Applies one of several changes to `target`, and returns the equivalent command without its key.
fn change(target: &mut Model, path: &str, (kind, pick): (u8, usize), value: Model) -> String {
    let text = value.to_string();
    match (target, kind) {
        (Model::Array(all), 0) => {
            let at = pick % (all.len() + 1);
            all.insert(at, value);
            format!("json.arrinsert {path} {at} {text}")
        }
        (Model::Array(all), 1) if !all.is_empty() => {
            let at = pick % all.len();
            all.remove(at);
            format!("json.arrpop {path} {at}")
        }
        (Model::Array(all), 2) if !all.is_empty() => {
            let first = pick % all.len();
            all.drain(..first).for_each(drop);
            all.truncate(700);
            format!("json.arrtrim {path} {first} {}", first + 699)
        }
        (Model::Array(all), 3) => {
            *all = all.iter().skip(1).step_by(2).cloned().collect();
            format!("json.del {path}[::2]")
        }
        (Model::Object(all), 0 | 1) => {
            let name = format!("m{}", pick % 1_000);
            match all.iter_mut().find(|(known, _)| *known == name) {
                Some((_, old)) => *old = value,
                None => all.push((name.clone(), value)),
            }
            format!("json.set {path}.{name} {text}")
        }
        (Model::Object(all), 2 | 3) if !all.is_empty() => {
            format!("json.del {path}.{}", all.remove(pick % all.len()).0)
        }
        (target @ (Model::Array(_) | Model::Object(_)), 4) => {
            target.increment_integers();
            format!("json.numincrby {path}..* 1")
        }
        (Model::Scalar(old), 0..4) if old.starts_with('"') => {
            old.insert_str(old.len() - 1, &"y".repeat(pick % 5_000));
            format!("json.strappend {path} \"{}\"", "y".repeat(pick % 5_000))
        }
        (target, _) => {
            *target = value;
            format!("json.set {path} {text}")
        }
    }
}

fn send(cluster: &mut Cluster, line: &str) -> String {
    let mut words: Vec<&str> = line.split(' ').collect();
    words.insert(1, "d");
    String::from_utf8(cluster.execute(&words).0).unwrap()
}

#[track_caller]
fn assert_holds(cluster: &mut Cluster, path: &str, expected: &Model) {
    let (reply, text) = (send(cluster, &format!("json.get {path}")), format!("[{expected}]"));
    assert!(reply == format!("${}\r\n{text}\r\n", text.len()), "{path} is {reply}, not {text}");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn documents_match_a_model(
        mut model in values(),
        steps in prop::collection::vec(
            (prop::collection::vec(0..10_000usize, 0..4), (0..6u8, 0..10_000usize), values()),
            1..30,
        ),
    ) {
        let cluster = &mut Cluster::new(1);
        send(cluster, &format!("json.set $ {model}"));
        for (choices, kind, value) in steps {
            let (path, target) = model.descend(&choices);
            let line = change(target, &path, kind, value);
            let reply = send(cluster, &line);
            prop_assert!(!reply.starts_with('-'), "{line}: {reply}");
            assert_holds(cluster, &path, target);
            assert_holds(cluster, "$", &model);
        }
    }
}

#[test]
fn a_command_beyond_a_limit_changes_nothing() {
    let nested = |depth: usize| "[".repeat(depth) + &"]".repeat(depth);
    let wide = format!("[{}0]", "0,".repeat(300_000));
    for (document, line, error) in [
        (nested(100), format!("json.arrappend $..* {}", nested(60)), "recursion limit"),
        (nested(1), format!("json.set $ {}", nested(128)), "recursion limit"),
        (nested(100), format!("json.del ${}", "..*".repeat(9)), "too much work"),
        (wide.clone(), "json.numincrby $[*] 1".into(), "at most 262144 values"),
        (wide, format!("json.set $[0:30000] \"{}\"", "x".repeat(10_000)), "ERR"),
        ("[1,9223372036854775807]".into(), "json.numincrby $[*] 1".into(), "overflow"),
    ] {
        let cluster = &mut Cluster::new(1);
        assert_eq!(send(cluster, &format!("json.set $ {document}")), "+OK\r\n");
        let reply = send(cluster, &line);
        assert!(reply.starts_with('-') && reply.contains(error), "{line:.40}: {reply:.200}");
        assert_holds(cluster, "$", &Model::Scalar(document));
    }
}

/// Each request is short, but would take seconds with a budget for each key or path.
#[test]
fn repetition_does_not_multiply_the_work_budget() {
    let cluster = &mut Cluster::new(1);
    let (zeros, name) = ("0,".repeat(20_000), "x".repeat(100_000));
    send(
        cluster,
        &format!(r#"json.set $ {{"a":{{"{name}":1}},"b":{{"{name}":1}},"c":[{zeros}0],"z":0}}"#),
    );
    let keys = Vec::from_iter((0..50).map(|number| format!("k{number}")));
    keys.iter().for_each(|key| drop(cluster.execute(&["json.set", key, "$", "[[[0]]]"])));
    let union = format!("[{}0]", "0,".repeat(60)).repeat(3);
    for line in [
        format!("json.mset $..z 1{}", " d $..z 1".repeat(2_000)),
        format!("json.mget {} ${union}.x", keys.join(" ")),
        "json.get $.c[?($.a!=$.b)]".into(),
    ] {
        let reply = send(cluster, &line);
        assert!(reply.contains("too much work"), "{line:.30}: {reply:.100}");
    }
}

#[test]
fn a_deep_document_can_be_read_whole() {
    let deep = format!("{}\"{}\"{}", "[".repeat(120), "x".repeat(3_000), "]".repeat(120));
    let (cluster, text) = (&mut Cluster::new(1), format!("[{}]", vec![deep; 1_500].join(",")));
    send(cluster, &format!("json.set $ {text}"));
    assert_holds(cluster, "$", &Model::Scalar(text));
}

#[test]
fn a_regular_expression_may_search_all_of_a_large_document() {
    let record = format!(r#"{{"body":"{}"}}"#, "lorem".repeat(200));
    let cluster = &mut Cluster::new(1);
    send(cluster, &format!("json.set $ [{}]", vec![record; 6_000].join(",")));
    assert_eq!(send(cluster, r#"json.get $[?(@.body=~"foo")]"#), "$2\r\n[]\r\n");
}
