//! Geospatial commands, which operate on sorted sets whose scores are geohashes ([`geohash`]).
//!
//! A search looks up its source key before it parses any option, so that errors are reported in the
//! same order as in Redis.

mod geohash;

use super::argv::integer;
use super::call::Call;
use super::command::{
    DENYOOM, Flags, MOVABLE_KEYS, PLAIN, READONLY, RETURNS_VALUES, SCANS_VALUES, Spec, Split,
    WRITE, data, data_with_keys, doc_of_group,
};
use super::error::{CommandError, CommandResult, SYNTAX};
use super::holds::{needs_defined_result, undefined_result};
use super::key_spec::{KEY, TWO_KEYS};
use super::reply::Reply;
use super::sorted_sets::{NOT_A_FLOAT, ZaddOptions, add, store_at};
use super::{codes, double, key_spec as key, unsupported};
use geohash::{GeoPoint, GeoShape, SearchArea};
use quorate_base::ids::TableIndex;
use quorate_base::meter::MeteredIterator;
use quorate_batch::Args;
use quorate_store::events::event;
use quorate_store::packed::Text;
use quorate_store::sorted_set::SortedSetRef;
use quorate_store::tables::KeyRef;
use std::ops::Bound;

doc_of_group!(Geo);

const SEARCHES: Flags = READONLY | RETURNS_VALUES;
const MAY_STORE: Flags = WRITE | DENYOOM | RETURNS_VALUES | SCANS_VALUES | MOVABLE_KEYS;

/// The difference in metres below which rounding may decide which of two members is nearer.
const TIE_METRES: f64 = 1e-6;

const EACH: &str = "O(N), where N is the number of members requested";
const NEAR: &str =
    "O(N+log(M)), where N is the number of members in and around the area and M the total";

#[rustfmt::skip]
pub(super) const COMMANDS: &[Spec] = &[
    Spec { name: "geoadd", arity: -5, flags: WRITE | DENYOOM, keys: KEY, run: data(codes::GEOADD, geoadd, Split::Single),
        doc: doc("3.2.0", "O(log(N)) for each member, where N is the number of members", "Sets the coordinates of members in a geospatial index.",
            "key [NX | XX] [CH] longitude latitude member [longitude latitude member ...]"),
        event: Some(event("zadd")), ..PLAIN },
    Spec { name: "geodist", arity: -4, flags: READONLY, keys: KEY, run: data(codes::GEODIST, geodist, Split::Single),
        doc: doc("3.2.0", "O(1)", "Returns the distance between two members of a geospatial index.", "key member1 member2 [M | KM | FT | MI]"), ..PLAIN },
    Spec { name: "geohash", arity: -2, flags: READONLY, keys: KEY, run: data(codes::GEOHASH, geohash_of, Split::Single),
        doc: doc("3.2.0", EACH, "Returns the geohashes of members.", "key [member [member ...]]"), ..PLAIN },
    Spec { name: "geopos", arity: -2, flags: READONLY, keys: KEY, run: data(codes::GEOPOS, geopos, Split::Single),
        doc: doc("3.2.0", EACH, "Returns the coordinates of members.", "key [member [member ...]]"), ..PLAIN },
    Spec { name: "georadius", arity: -6, flags: MAY_STORE, keys: KEY, run: data_with_keys(codes::GEORADIUS, georadius, Split::Gather, visit_radius_keys::<5>),
        doc: doc("3.2.0", NEAR, "Lists or stores the members within a radius of a point.",
            "key longitude latitude radius M | KM | FT | MI [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT count [ANY]] [ASC | DESC] [STORE key | STOREDIST key]"),
        key_specs: &[key::at(key::READ, 1, 1), key::after(key::REPLACE, "STORE", 6, key::KeywordKeys::One), key::after(key::REPLACE, "STOREDIST", 6, key::KeywordKeys::One)],
        event: Some(event("georadiusstore")), reads_key: |_, index| index == 0, ..PLAIN },
    Spec { name: "georadius_ro", arity: -6, flags: SEARCHES, keys: KEY, run: data(codes::GEORADIUS_RO, georadius_ro, Split::Single),
        doc: doc("3.2.10", NEAR, "Lists the members within a radius of a point.",
            "key longitude latitude radius M | KM | FT | MI [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT count [ANY]] [ASC | DESC]"), ..PLAIN },
    Spec { name: "georadiusbymember", arity: -5, flags: MAY_STORE, keys: KEY, run: data_with_keys(codes::GEORADIUSBYMEMBER, georadiusbymember, Split::Gather, visit_radius_keys::<4>),
        doc: doc("3.2.0", NEAR, "Lists or stores the members within a radius of a given member.",
            "key member radius M | KM | FT | MI [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT count [ANY]] [ASC | DESC] [STORE key | STOREDIST key]"),
        key_specs: &[key::at(key::READ, 1, 1), key::after(key::REPLACE, "STORE", 5, key::KeywordKeys::One), key::after(key::REPLACE, "STOREDIST", 5, key::KeywordKeys::One)],
        event: Some(event("georadiusstore")), reads_key: |_, index| index == 0, ..PLAIN },
    Spec { name: "georadiusbymember_ro", arity: -5, flags: SEARCHES, keys: KEY, run: data(codes::GEORADIUSBYMEMBER_RO, georadiusbymember_ro, Split::Single),
        doc: doc("3.2.10", NEAR, "Lists the members within a radius of a given member.",
            "key member radius M | KM | FT | MI [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT count [ANY]] [ASC | DESC]"), ..PLAIN },
    Spec { name: "geosearch", arity: -7, flags: SEARCHES, keys: KEY, run: data(codes::GEOSEARCH, geosearch, Split::Single),
        doc: doc("6.2.0", NEAR, "Lists the members in a circle or a box.",
            "key FROMMEMBER member | FROMLONLAT longitude latitude BYRADIUS radius M | KM | FT | MI | BYBOX width height M | KM | FT | MI [ASC | DESC] [COUNT count [ANY]] [WITHCOORD] [WITHDIST] [WITHHASH]"), ..PLAIN },
    Spec { name: "geosearchstore", arity: -8, flags: WRITE | DENYOOM | SCANS_VALUES, keys: TWO_KEYS, run: data(codes::GEOSEARCHSTORE, geosearchstore, Split::Gather),
        doc: doc("6.2.0", NEAR, "Stores the members in a circle or a box.",
            "destination source FROMMEMBER member | FROMLONLAT longitude latitude BYRADIUS radius M | KM | FT | MI | BYBOX width height M | KM | FT | MI [ASC | DESC] [COUNT count [ANY]] [STOREDIST]"),
        key_specs: &[key::at(key::REPLACE, 1, 1), key::at(key::READ, 2, 2)], reads_key: |_, index| index > 0, ..PLAIN },
];

fn number(arg: &[u8], otherwise: impl Into<CommandError>) -> CommandResult<f64> {
    double::parse(arg).ok_or_else(|| otherwise.into())
}

/// Parses the longitude at argument index `at` and the latitude that follows it.
fn position(args: Args<'_>, at: usize) -> CommandResult<GeoPoint> {
    let longitude = number(args.get(at), NOT_A_FLOAT)?;
    let latitude = number(args.get(at + 1), NOT_A_FLOAT)?;
    GeoPoint::new(longitude, latitude).ok_or_else(|| {
        format!("ERR invalid longitude,latitude pair {longitude:.6},{latitude:.6}").into()
    })
}

/// Parses a distance unit and returns its length in metres.
fn unit(arg: &[u8]) -> CommandResult<f64> {
    let is = |name: &[u8]| arg.eq_ignore_ascii_case(name);
    match () {
        () if is(b"m") => Ok(1.0),
        () if is(b"km") => Ok(1000.0),
        () if is(b"ft") => Ok(0.3048),
        () if is(b"mi") => Ok(1609.34),
        () => Err("ERR unsupported unit provided. please use M, KM, FT, MI".into()),
    }
}

fn geoadd(call: &mut Call<'_>) -> CommandResult {
    let args = call.args;
    let (mut how, mut first) = (ZaddOptions::default(), 1);
    while first < args.len() {
        let is = |name: &[u8]| args.get(first).eq_ignore_ascii_case(name);
        match () {
            () if is(b"nx") => how.nx = true,
            () if is(b"xx") => how.xx = true,
            () if is(b"ch") => how.ch = true,
            () => break,
        }
        first += 1;
    }
    let arguments = args.len().saturating_sub(first);
    if arguments == 0 || !arguments.is_multiple_of(3) || how.nx && how.xx {
        return Err(SYNTAX);
    }
    let places = (first..args.len()).step_by(3);
    let scores: CommandResult<Vec<f64>> =
        places.map(|at| Ok(position(args, at)?.score())).collect();
    add(call, how, args.iter().skip(first + 2).step_by(3), &scores?)
}

fn geodist(call: &mut Call<'_>) -> CommandResult {
    let args = call.args;
    let unit = match args.len() {
        3 => 1.0,
        4 => unit(args.get(3))?,
        _ => return Err(SYNTAX),
    };
    let set = call.tables.sorted_set(call.key())?;
    let [one, other] = [1, 2].map(|at| set.score(args.get(at)).map(GeoPoint::of_score));
    match one.zip(other) {
        Some((one, other)) => reply_distance(&mut call.reply, one.distance(other) / unit),
        None => call.reply.nil(),
    }
    Ok(())
}

fn geohash_of(call: &mut Call<'_>) -> CommandResult {
    let args = call.args;
    let set = call.tables.sorted_set(call.key())?;
    call.reply.array(args.len().saturating_sub(1));
    for member in args.iter().skip(1) {
        let geohash = set.score(member).map(|score| GeoPoint::of_score(score).geohash());
        call.reply.bulk_or_nil(geohash.as_ref().map(|letters| &letters[..]));
    }
    Ok(())
}

fn geopos(call: &mut Call<'_>) -> CommandResult {
    let args = call.args;
    let set = call.tables.sorted_set(call.key())?;
    call.reply.array(args.len().saturating_sub(1));
    for member in args.iter().skip(1) {
        match set.score(member) {
            Some(score) => reply_position(&mut call.reply, GeoPoint::of_score(score)),
            None => call.reply.nil_array(),
        }
    }
    Ok(())
}

/// Writes a distance with four decimal places, which is enough for every unit.
fn reply_distance(reply: &mut Reply<'_>, distance: f64) {
    reply.bulk(format!("{distance:.4}").as_bytes());
}

fn reply_position(reply: &mut Reply<'_>, position: GeoPoint) {
    reply.array(2);
    reply.double(position.longitude);
    reply.double(position.latitude);
}

/// The kind of search command, which determines the argument syntax and whether results can be
/// stored.
#[derive(Clone, Copy, PartialEq)]
enum SearchKind {
    /// `GEORADIUS`: coordinates followed by a radius.
    AroundPlace { may_store: bool },
    /// `GEORADIUSBYMEMBER`: a member followed by a radius.
    AroundMember { may_store: bool },
    /// `GEOSEARCH`: the centre and shape are given as options.
    ByOptions,
    /// `GEOSEARCHSTORE`: like `GEOSEARCH`, with a destination key first.
    ToStore,
}

/// The sort order of the results, by distance from the centre.
#[derive(Clone, Copy, PartialEq)]
enum GeoSortOrder {
    Nearest,
    Farthest,
}

/// The optional fields in the reply for each member (`WITHDIST`, `WITHHASH`, `WITHCOORD`).
#[derive(Clone, Copy, Default, PartialEq)]
struct GeoReplyFields {
    distance: bool,
    hash: bool,
    position: bool,
}

/// The parsed arguments of a search.
struct GeoSearch<'a> {
    area: SearchArea,
    /// The maximum number of results (`COUNT`).
    limit: Option<usize>,
    /// Whether the search stops at the first `limit` matches (`ANY`).
    any: bool,
    order: Option<GeoSortOrder>,
    shown: GeoReplyFields,
    destination: Option<&'a [u8]>,
    /// Whether distances are stored instead of geohashes (`STOREDIST`).
    distances: bool,
}

/// A member inside the search area.
struct GeoMatch<'s> {
    nth: usize,
    member: Text<'s>,
    score: f64,
    position: GeoPoint,
    /// The distance from the centre, in the search's unit.
    distance: f64,
}

/// Returns the position of `member`, as the centre of a search. A missing member is an error unless
/// the set is empty, in which case the point is a placeholder.
fn centre(set: SortedSetRef<'_>, member: &[u8]) -> CommandResult<GeoPoint> {
    match set.score(member) {
        Some(score) => Ok(GeoPoint::of_score(score)),
        None if set.is_empty() => Ok(GeoPoint::default()),
        None => Err("ERR could not decode requested zset member".into()),
    }
}

/// Parses the radius at argument index `at` and the unit that follows it.
fn circle(args: Args<'_>, at: usize) -> CommandResult<(GeoShape, f64)> {
    let radius = number(args.get(at), "ERR need numeric radius")?;
    if radius < 0.0 {
        return Err("ERR radius cannot be negative".into());
    }
    Ok((GeoShape::Circle { radius }, unit(args.get(at + 1))?))
}

/// Parses the width at argument index `at`, and the height and unit that follow it.
fn rectangle(args: Args<'_>, at: usize) -> CommandResult<(GeoShape, f64)> {
    let width = number(args.get(at), "ERR need numeric width")?;
    let height = number(args.get(at + 1), "ERR need numeric height")?;
    if width < 0.0 || height < 0.0 {
        return Err("ERR height or width cannot be negative".into());
    }
    Ok((GeoShape::Box { width, height }, unit(args.get(at + 2))?))
}

/// Parses the argument of `COUNT`.
fn count(arg: &[u8]) -> CommandResult<usize> {
    let count = integer(arg)?;
    let count = usize::try_from(count).ok().filter(|count| *count > 0);
    count.ok_or_else(|| "ERR COUNT must be > 0".into())
}

impl<'a> GeoSearch<'a> {
    /// Parses the arguments of a command that searches `set`.
    fn read(args: Args<'a>, kind: SearchKind, set: SortedSetRef<'_>) -> CommandResult<Self> {
        let (mut member, mut place) = (None, None);
        let (mut around, mut inside) = (None, None);
        let (may_store, mut at) = match kind {
            SearchKind::AroundPlace { may_store } => {
                place = Some(position(args, 1)?);
                around = Some(circle(args, 3)?);
                (may_store, 5)
            }
            SearchKind::AroundMember { may_store } => {
                member = Some(centre(set, args.get(1))?);
                // Redis does not validate the radius if the key is missing.
                let nothing = (GeoShape::Circle { radius: 0.0 }, 1.0);
                around = Some(if set.is_empty() { nothing } else { circle(args, 2)? });
                (may_store, 4)
            }
            SearchKind::ByOptions => (false, 1),
            SearchKind::ToStore => (false, 2),
        };
        let by_options = matches!(kind, SearchKind::ByOptions | SearchKind::ToStore);
        let stores = kind == SearchKind::ToStore;
        let mut shown = GeoReplyFields::default();
        let (mut limit, mut any, mut order) = (None, false, None);
        let (mut destination, mut distances) = (stores.then(|| args.get(0)), false);
        while at < args.len() {
            let is = |name: &[u8]| args.get(at).eq_ignore_ascii_case(name);
            let left = args.len() - at - 1;
            let mut arguments = 1;
            match () {
                () if is(b"withdist") => shown.distance = true,
                () if is(b"withhash") => shown.hash = true,
                () if is(b"withcoord") => shown.position = true,
                () if is(b"any") => any = true,
                () if is(b"asc") => order = Some(GeoSortOrder::Nearest),
                () if is(b"desc") => order = Some(GeoSortOrder::Farthest),
                () if is(b"count") && left >= 1 => {
                    limit = Some(count(args.get(at + 1))?);
                    arguments = 2;
                }
                () if (is(b"store") || is(b"storedist")) && left >= 1 && may_store => {
                    destination = Some(args.get(at + 1));
                    distances = is(b"storedist");
                    arguments = 2;
                }
                () if is(b"storedist") && stores => distances = true,
                () if !by_options => return Err(SYNTAX),
                () if is(b"frommember") && left >= 1 && place.is_none() => {
                    member = Some(centre(set, args.get(at + 1))?);
                    arguments = 2;
                }
                () if is(b"fromlonlat") && left >= 2 && member.is_none() => {
                    place = Some(position(args, at + 1)?);
                    arguments = 3;
                }
                () if is(b"byradius") && left >= 2 && inside.is_none() => {
                    around = Some(circle(args, at + 1)?);
                    arguments = 3;
                }
                () if is(b"bybox") && left >= 3 && around.is_none() => {
                    inside = Some(rectangle(args, at + 1)?);
                    arguments = 4;
                }
                () if is(b"bypolygon") => return Err(unsupported::BYPOLYGON.into()),
                () => return Err(SYNTAX),
            }
            at += arguments;
        }
        let name = if stores { "GEOSEARCHSTORE" } else { "GEOSEARCH" };
        if destination.is_some() && shown != GeoReplyFields::default() {
            let option = if stores { name } else { "STORE option in GEORADIUS" };
            let reason = "is not compatible with WITHDIST, WITHHASH and WITHCOORD options";
            return Err(format!("ERR {option} {reason}").into());
        }
        let one_of = |these| format!("ERR exactly one of {these} can be specified for {name}");
        let centre = member.or(place).ok_or_else(|| one_of("FROMMEMBER or FROMLONLAT"))?;
        let (shape, unit) = around.or(inside).ok_or_else(|| one_of("BYRADIUS and BYBOX"))?;
        if any && limit.is_none() {
            return Err("ERR the ANY argument requires COUNT argument".into());
        }
        if limit.is_some() && !any {
            order = order.or(Some(GeoSortOrder::Nearest));
        }
        let area = SearchArea { centre, shape, unit };
        Ok(GeoSearch { area, limit, any, order, shown, destination, distances })
    }

    /// Returns the matching members, sorted and limited as requested.
    ///
    /// Members at equal distance stay in scan order. When `COUNT` truncates the result, Redis may
    /// order or select such members differently. With `rejects_ties`, a search fails if it would
    /// have to select among them.
    fn find<'s>(
        &self,
        set: SortedSetRef<'s>,
        rejects_ties: bool,
    ) -> CommandResult<Vec<GeoMatch<'s>>> {
        let enough = self.limit.filter(|_| self.any);
        let mut found = Vec::new();
        'search: for (min, max) in self.area.scores() {
            let ranks = set.ranks_by_score(Bound::Included(min), Bound::Excluded(max));
            for (member, score) in set.range(ranks).metered() {
                let position = GeoPoint::of_score(score);
                let Some(distance) = self.area.distance(position) else { continue };
                let distance = distance / self.area.unit;
                found.push(GeoMatch { nth: found.len(), member, score, position, distance });
                if enough == Some(found.len()) {
                    break 'search;
                }
            }
        }
        let limit = self.limit.unwrap_or(usize::MAX);
        if let Some(order) = self.order {
            let compare = |one: &GeoMatch<'_>, other: &GeoMatch<'_>| {
                let nearer = one.distance.total_cmp(&other.distance);
                let nearer = if order == GeoSortOrder::Nearest { nearer } else { nearer.reverse() };
                nearer.then(one.nth.cmp(&other.nth))
            };
            // Discard the members beyond the limit before sorting.
            if limit < found.len() {
                let (_, last, discarded) = found.select_nth_unstable_by(limit - 1, compare);
                let is_tied = |other: &GeoMatch<'_>| {
                    (other.distance - last.distance).abs() * self.area.unit < TIE_METRES
                };
                if rejects_ties && discarded.iter().any(is_tied) {
                    return Err(undefined_result(
                        "COUNT selects among members at equal distance",
                        "store the members with ZADD or omit COUNT",
                    ));
                }
                found.truncate(limit);
            }
            found.sort_unstable_by(compare);
        }
        Ok(found)
    }

    fn write_reply(&self, found: &[GeoMatch<'_>], reply: &mut Reply<'_>) {
        let GeoReplyFields { distance, hash, position } = self.shown;
        let details = [distance, hash, position].into_iter().filter(|shown| *shown).count();
        reply.array(found.len());
        for place in found {
            if details > 0 {
                reply.array(1 + details);
            }
            reply.bulk(&place.member);
            if distance {
                reply_distance(reply, place.distance);
            }
            if hash {
                // A score that overflows an `i64` becomes `i64::MIN`, as with Redis's C cast.
                let is_one = place.score < i64::MAX as f64;
                reply.int(if is_one { place.score as i64 } else { i64::MIN });
            }
            if position {
                reply_position(reply, place.position);
            }
        }
    }
}

fn search(call: &mut Call<'_>, kind: SearchKind) -> CommandResult {
    let source = call.key_at(usize::from(kind == SearchKind::ToStore));
    let is_mirror = needs_defined_result(call);
    let set = call.tables.sorted_set(source)?;
    let search = GeoSearch::read(call.args, kind, set)?;
    let found = search.find(set, is_mirror && search.destination.is_some())?;
    let Some(name) = search.destination else {
        search.write_reply(&found, &mut call.reply);
        return Ok(());
    };
    let score = |place: &GeoMatch<'_>| if search.distances { place.distance } else { place.score };
    let members: Vec<_> =
        found.iter().metered().map(|place| (place.member.to_vec(), score(place))).collect();
    let hash = call.tables.hasher().hash(name);
    store_at(call, KeyRef { table: call.table, hash, name }, &members)
}

fn georadius(call: &mut Call<'_>) -> CommandResult {
    search(call, SearchKind::AroundPlace { may_store: true })
}

fn georadius_ro(call: &mut Call<'_>) -> CommandResult {
    search(call, SearchKind::AroundPlace { may_store: false })
}

fn georadiusbymember(call: &mut Call<'_>) -> CommandResult {
    search(call, SearchKind::AroundMember { may_store: true })
}

fn georadiusbymember_ro(call: &mut Call<'_>) -> CommandResult {
    search(call, SearchKind::AroundMember { may_store: false })
}

fn geosearch(call: &mut Call<'_>) -> CommandResult {
    search(call, SearchKind::ByOptions)
}

fn geosearchstore(call: &mut Call<'_>) -> CommandResult {
    search(call, SearchKind::ToStore)
}

/// Visits the keys of a `GEORADIUS` or `GEORADIUSBYMEMBER` whose options start at index `OPTIONS`:
/// the source, and the destination if there is one.
fn visit_radius_keys<const OPTIONS: usize>(
    table: TableIndex,
    args: Args<'_>,
    visit: &mut dyn FnMut(TableIndex, &[u8]),
) {
    let (mut at, mut destination) = (OPTIONS, None);
    while at + 1 < args.len() {
        let is = |name: &[u8]| args.get(at).eq_ignore_ascii_case(name);
        let stores = is(b"store") || is(b"storedist");
        if stores {
            destination = Some(args.get(at + 1));
        }
        at += if stores || is(b"count") { 2 } else { 1 };
    }
    visit(table, args.get(0));
    destination.into_iter().for_each(|name| visit(table, name));
}
