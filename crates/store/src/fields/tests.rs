//! Tests of large hashes and sets against simple models, with blocks small enough to split and
//! merge often.

use super::*;
use proptest::collection::vec;
use proptest::prelude::*;
use std::collections::{BTreeMap, BTreeSet};

type Model = BTreeMap<Vec<u8>, (Vec<u8>, Option<Millis>)>;

fn hasher() -> KeyHasher {
    KeyHasher::new(7)
}

fn owned(field: Field<'_>) -> (Vec<u8>, (Vec<u8>, Option<Millis>)) {
    (field.name.to_vec(), (field.value.to_vec(), field.expires))
}

/// Asserts that the hash is valid and matches the model.
fn assert_matches_model(fields: &Fields, model: &Model) {
    fields.tree.check();
    assert_eq!(fields.len(), model.len());
    let all: Vec<_> = fields.iter().map(owned).collect();
    assert_eq!(all.len(), model.len());
    assert_eq!(&all.into_iter().collect::<Model>(), model);
    assert_eq!(fields.earliest_expiry(), model.values().filter_map(|(_, expires)| *expires).min());
}

#[derive(Clone, Debug)]
enum Edit {
    Insert(Vec<u8>, Vec<u8>, Option<u64>),
    /// A bulk insert: the first field number, the count and the value.
    Many(u16, u8, Vec<u8>),
    Remove(Vec<u8>),
    RemoveMany(u16, u8),
    Expire(u64),
    Clone,
    Shrink,
}

fn name() -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![
        8 => (0..300u16).prop_map(|n| format!("f{n}").into_bytes()),
        2 => vec(0..3u8, 0..4),
        1 => (0..20u8, 250..260usize).prop_map(|(n, len)| vec![n; len]),
    ]
}

fn value() -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![
        6 => vec(any::<u8>(), 0..12),
        1 => (any::<u8>(), 250..260usize).prop_map(|(n, len)| vec![n; len]),
        1 => (any::<u8>(), 0..3000usize).prop_map(|(n, len)| vec![n; len]),
    ]
}

fn edit() -> impl Strategy<Value = Edit> {
    let expiry = prop_oneof![3 => Just(None), 1 => (0..50u64).prop_map(Some)];
    prop_oneof![
        12 => (name(), value(), expiry).prop_map(|(n, v, e)| Edit::Insert(n, v, e)),
        3 => (0..300u16, 0..200u8, value()).prop_map(|(n, m, v)| Edit::Many(n, m, v)),
        6 => name().prop_map(Edit::Remove),
        2 => (0..300u16, 0..250u8).prop_map(|(n, m)| Edit::RemoveMany(n, m)),
        1 => (0..50u64).prop_map(Edit::Expire),
        3 => Just(Edit::Clone),
        1 => Just(Edit::Shrink),
    ]
}

fn apply(edit: Edit, fields: &mut Fields, model: &mut Model) {
    let some = |first: u16, many: u8| {
        (first..first + u16::from(many)).map(|n| format!("f{n}").into_bytes())
    };
    match edit {
        Edit::Insert(name, value, expires) => {
            let expires = expires.map(Millis);
            let new = fields.insert(&name, &value, expires);
            assert_eq!(new, model.insert(name.clone(), (value.clone(), expires)).is_none());
            let found = fields.get(&name).unwrap();
            assert_eq!(found, Field { name: &name, value: &value, expires });
        }
        Edit::Many(first, many, value) => {
            for name in some(first, many) {
                let new = fields.insert(&name, &value, None);
                assert_eq!(new, model.insert(name, (value.clone(), None)).is_none());
            }
        }
        Edit::Remove(name) => {
            assert_eq!(fields.remove(&name), model.remove(&name).is_some());
            assert_eq!(fields.get(&name), None);
        }
        Edit::RemoveMany(first, many) => {
            for name in some(first, many) {
                assert_eq!(fields.remove(&name), model.remove(&name).is_some());
            }
        }
        Edit::Expire(now) => {
            let now = Millis(now);
            let due = |(_, expires): &(Vec<u8>, Option<Millis>)| {
                expires.is_some_and(|expires| expires <= now)
            };
            let live = model.values().filter(|field| !due(field)).count();
            assert_eq!((fields.live(now), fields.has_live(now)), (live, live > 0));
            // An equal hash with a different block layout must expire the same fields.
            let mut other = Fields::new(hasher());
            model.iter().for_each(|(name, (value, expires))| {
                other.insert(name, value, *expires);
            });
            while fields.live(now) < fields.len() {
                fields.expire(now, 3);
                other.expire(now, 3);
                assert!(fields.iter().all(|field| other.get(field.name) == Some(field)));
                assert_eq!(fields.len(), other.len());
            }
            model.retain(|_, field| !due(field));
        }
        Edit::Clone => {}
        Edit::Shrink => {
            let mut clone = fields.clone();
            while clone.shrink() {
                clone.tree.check();
            }
            assert!(clone.is_empty());
            assert!(clone.insert(b"again", b"", None) && clone.len() == 1);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, ..ProptestConfig::default() })]

    #[test]
    fn hash_matches_model_and_clones_are_isolated(edits in vec(edit(), 0..80)) {
        let (mut fields, mut model) = (Fields::new(hasher()), Model::new());
        let mut clones = Vec::new();
        for edit in edits {
            if matches!(edit, Edit::Clone) {
                clones.push((fields.clone(), model.clone()));
            }
            apply(edit, &mut fields, &mut model);
            fields.tree.check();
        }
        assert_matches_model(&fields, &model);
        for (clone, model) in &clones {
            assert_matches_model(clone, model);
        }
        // The clones must also be writable.
        for (mut clone, mut model) in clones {
            apply(Edit::RemoveMany(0, 200), &mut clone, &mut model);
            assert_matches_model(&clone, &model);
        }
        while fields.shrink() {}
        assert_eq!((fields.len(), fields.tree.bytes() > 4096), (0, false));
    }

    #[test]
    fn pieces_of_any_size_round_trip(
        edits in vec(edit(), 0..30),
        budget in 0..5000usize,
        damage in vec((any::<proptest::sample::Index>(), any::<u8>()), 0..3),
    ) {
        let (mut fields, mut model) = (Fields::new(hasher()), Model::new());
        edits.into_iter().for_each(|edit| apply(edit, &mut fields, &mut model));
        let (mut copy, mut other) = (Fields::new(hasher()), Fields::new(KeyHasher::new(8)));
        let mut at = 0;
        loop {
            let mut piece = vec![1, 2];
            let next = fields.piece(at, budget, &mut piece);
            let mut piece = piece.split_off(2);
            assert!(piece.is_empty() == fields.is_empty());
            copy.take(&piece).unwrap();
            other.take(&piece).unwrap();
            // Decoding corrupt bytes must still leave a structurally valid hash.
            for (index, byte) in damage.iter().filter(|_| !model.is_empty()) {
                let index = index.index(piece.len());
                piece[index] = *byte;
                let mut damaged = Fields::new(hasher());
                let _ = damaged.take(&piece);
                damaged.tree.check();
                let _ = damaged.take(&piece[..index]);
                damaged.tree.check();
            }
            match next {
                Some(next) => at = next,
                None => break,
            }
        }
        assert_matches_model(&copy, &model);
        assert_matches_model(&other, &model);
    }

    #[test]
    fn scan_visits_fields_present_throughout(
        first in vec(edit(), 0..20),
        between in vec(edit(), 0..60),
        budget in 1..40usize,
    ) {
        let (mut fields, mut model) = (Fields::new(hasher()), Model::new());
        first.into_iter().for_each(|edit| apply(edit, &mut fields, &mut model));
        let mut throughout: BTreeSet<Vec<u8>> = model.keys().cloned().collect();
        let (mut seen, mut cursor, mut between) = (BTreeSet::new(), 0, between.into_iter());
        loop {
            let mut visited = 0;
            let next = fields.scan(cursor, budget, &mut |field| {
                assert_eq!(model.get(field.name), Some(&(field.value.to_vec(), field.expires)));
                seen.insert(field.name.to_vec());
                visited += 1;
            });
            assert!(next == 0 || next > cursor && visited >= budget && next < 1 << 48);
            if next == 0 {
                break;
            }
            cursor = next;
            between.by_ref().take(2).for_each(|edit| apply(edit, &mut fields, &mut model));
            throughout.retain(|name| model.contains_key(name));
        }
        assert!(throughout.is_subset(&seen));
    }

    #[test]
    fn random_piece_is_rejected_or_round_trips(piece in vec(prop_oneof![0..6u8, any::<u8>()], 0..60)) {
        let (mut fields, mut members) = (Fields::new(hasher()), MemberSet::new(hasher()));
        if fields.take(&piece).is_ok() {
            let mut back = Vec::new();
            fields.piece(0, usize::MAX, &mut back);
            assert_eq!(back.len(), piece.len(), "the encoding is canonical except for field order");
        }
        if members.take(&piece).is_ok() {
            let mut back = Vec::new();
            members.piece(0, usize::MAX, &mut back);
            assert_eq!(back.len(), piece.len());
        }
        members.tree.check();
        fields.tree.check();
    }

    #[test]
    fn replicas_pick_the_same_member(
        members in proptest::collection::btree_set(name(), 0..300),
        gone in proptest::collection::btree_set(name(), 0..300),
        rng in any::<u64>(),
    ) {
        let mut one = MemberSet::new(hasher());
        members.iter().for_each(|member| assert!(one.insert(member)));
        let mut other = MemberSet::new(hasher());
        gone.iter().chain(members.iter().rev()).for_each(|member| {
            other.insert(member);
        });
        gone.difference(&members).for_each(|member| assert!(other.remove(member)));
        other.tree.check();
        assert_eq!(one.len(), other.len());
        for rng in rng..rng.saturating_add(20) {
            let picked = one.pick(rng);
            assert_eq!(picked.is_none(), members.is_empty());
            assert!(picked.is_none_or(|picked| members.contains(picked)));
            assert_eq!(other.pick(rng), picked);
            let members = members.iter().rev().map(Vec::as_slice);
            assert_eq!(pick_from(hasher(), members.len(), members, rng), picked);
        }
    }
}

#[test]
fn pick_is_uniform() {
    let mut members = MemberSet::new(hasher());
    (0..100u8).for_each(|member| assert!(members.insert(&[member])));
    let mut counts = [0u32; 100];
    (0..100_000).for_each(|rng| counts[usize::from(members.pick(rng).unwrap()[0])] += 1);
    // Expect 1,000 picks per member, within six standard deviations.
    assert!(counts.iter().all(|count| (810..1190).contains(count)), "{counts:?}");
}

/// Inserts members in hash order, as copying from a scan does, and in reverse hash order.
#[test]
fn insertion_in_hash_order_keeps_blocks_compact() {
    let mut members = MemberSet::new(hasher());
    (0..20_000u32).for_each(|n| assert!(members.insert(&n.to_le_bytes())));
    let mut hashes: Vec<_> =
        members.iter().map(|member| (hasher().digest(member), member)).collect();
    hashes.sort_unstable();
    for order in [hashes.clone(), hashes.into_iter().rev().collect()] {
        let mut copy = MemberSet::new(hasher());
        order.iter().for_each(|(_, member)| assert!(copy.insert(member)));
        copy.tree.check();
        assert_eq!(copy.len(), members.len());
        assert!(copy.bytes() < members.bytes() * 5 / 4, "{} of {}", copy.bytes(), members.bytes());
    }
}

#[test]
fn maximum_expiry_is_clamped_below_never() {
    let mut fields = Fields::new(hasher());
    fields.insert(b"a", b"", Some(Millis(u64::MAX)));
    assert_eq!(fields.earliest_expiry(), Some(Millis(u64::MAX - 1)));
    assert!(fields.get(b"a").unwrap().expires.is_some());
    fields.insert(b"a", b"", None);
    assert_eq!(fields.earliest_expiry(), None);
    assert_matches_model(&fields, &fields_of_one(b"a"));
}

fn fields_of_one(name: &[u8]) -> Model {
    Model::from([(name.to_vec(), (Vec::new(), None))])
}
