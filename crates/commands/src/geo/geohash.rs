//! Geohashes, which encode a location as a number so that nearby locations tend to share a prefix.
//!
//! The map is divided into a grid of 2^n columns and 2^n rows. A cell's number interleaves the bits
//! of its column and row. A cell of a coarser grid contains exactly the cells whose numbers start
//! with its own. Its locations therefore form one score range in a sorted set. See Morton, *A
//! computer oriented geodetic data base* (1966).
//!
//! Redis stores locations in a grid of 2^26 columns, which gives 52-bit scores and cells of 60 cm.
//! This module uses Redis's formulas with the same order of operations, because rounding in the
//! last bit affects the digits that clients see.

use std::f64::consts::PI;

/// The precision of stored locations, in bits per coordinate.
const FINEST: u32 = 26;

/// The northern limit of the EPSG:3857 projection, in degrees. The southern limit is its negation.
const LATITUDE_MAX: f64 = 85.05112878;
const LONGITUDE_MAX: f64 = 180.0;

/// The earth's quadratic mean radius in metres.
const EARTH_RADIUS: f64 = 6_372_797.560_856;

/// Half the length of the equator in the projection, in metres.
const HALF_EQUATOR: f64 = 20_037_726.37;

const RADIANS: f64 = PI / 180.0;

/// A location on earth, in degrees.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct GeoPoint {
    /// Degrees east of Greenwich.
    pub longitude: f64,
    /// Degrees north of the equator.
    pub latitude: f64,
}

impl GeoPoint {
    /// Creates a point, or returns `None` if the coordinates are outside the map.
    pub(crate) fn new(longitude: f64, latitude: f64) -> Option<GeoPoint> {
        let on_map = (-LONGITUDE_MAX..=LONGITUDE_MAX).contains(&longitude)
            && (-LATITUDE_MAX..=LATITUDE_MAX).contains(&latitude);
        on_map.then_some(GeoPoint { longitude, latitude })
    }

    /// Decodes a score to the centre of its cell. Every score yields a valid point.
    pub(crate) fn of_score(score: f64) -> GeoPoint {
        let bounds = GeoCell::from_bits(bits_of(score), FINEST).bounds();
        let middle = |low: f64, high: f64, max: f64| ((low + high) / 2.0).clamp(-max, max);
        GeoPoint {
            longitude: middle(bounds.west, bounds.east, LONGITUDE_MAX),
            latitude: middle(bounds.south, bounds.north, LATITUDE_MAX),
        }
    }

    /// Encodes the point as a sorted set score.
    pub(crate) fn score(self) -> f64 {
        GeoCell::of(self, FINEST, LATITUDE_MAX).bits() as f64
    }

    /// Returns the great-circle distance to `other` in metres, using the haversine formula.
    ///
    /// Replicas may store the distance, so it must be identical on every machine. The function
    /// therefore uses the `libm` crate: the last digit of the system's functions depends on the
    /// library version and the processor.
    pub(crate) fn distance(self, other: GeoPoint) -> f64 {
        let (latitude, to) = (self.latitude * RADIANS, other.latitude * RADIANS);
        let v = libm::sin((other.longitude * RADIANS - self.longitude * RADIANS) / 2.0);
        if v == 0.0 {
            return EARTH_RADIUS * (to - latitude).abs();
        }
        let u = libm::sin((to - latitude) / 2.0);
        let square = u * u + libm::cos(latitude) * libm::cos(to) * v * v;
        // For antipodal points, rounding can push the square root slightly above 1.
        2.0 * EARTH_RADIUS * libm::asin(square.sqrt().min(1.0))
    }

    /// Returns the standard geohash string: 11 base-32 characters, of which the last is always `0`.
    /// Unlike the grid of scores, the standard grid extends to the poles.
    pub(crate) fn geohash(self) -> [u8; 11] {
        const LETTERS: &[u8; 32] = b"0123456789bcdefghjkmnpqrstuvwxyz";
        let bits = GeoCell::of(self, FINEST, 90.0).bits();
        let letter = |at: usize| match at {
            10 => LETTERS[0],
            _ => LETTERS[(bits >> (47 - at * 5) & 0x1f) as usize],
        };
        std::array::from_fn(letter)
    }
}

/// Converts a score to an integer in the same way as Redis's C cast.
fn bits_of(score: f64) -> u64 {
    match score {
        // Negative scores wrap around.
        ..9_223_372_036_854_775_808.0 => score as i64 as u64,
        ..18_446_744_073_709_551_616.0 => score as u64,
        _ => 0,
    }
}

/// A cell of the grid of 2^`step` columns and rows, counted from the south-west.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct GeoCell {
    column: u32,
    row: u32,
    step: u32,
}

/// A bounding box, in degrees.
#[derive(Clone, Copy, Debug)]
struct Bounds {
    west: f64,
    east: f64,
    south: f64,
    north: f64,
}

impl GeoCell {
    /// Returns the cell that contains `place`, on a map that extends to `latitude_max`. A point on
    /// the northern or eastern edge falls one cell outside the grid.
    fn of(place: GeoPoint, step: u32, latitude_max: f64) -> GeoCell {
        let part = |degrees: f64, max: f64| (degrees - -max) / (max - -max);
        let cells = (1_u64 << step) as f64;
        GeoCell {
            column: (part(place.longitude, LONGITUDE_MAX) * cells) as u32,
            row: (part(place.latitude, latitude_max) * cells) as u32,
            step,
        }
    }

    fn from_bits(bits: u64, step: u32) -> GeoCell {
        GeoCell { column: every_other(bits >> 1), row: every_other(bits), step }
    }

    /// Returns the cell's number, which interleaves the bits of its row and column.
    fn bits(self) -> u64 {
        spread(self.row) | spread(self.column) << 1
    }

    fn bounds(self) -> Bounds {
        let cells = (1_u64 << self.step) as f64;
        let degrees = |at: u32, max: f64| -max + f64::from(at) / cells * (max - -max);
        Bounds {
            west: degrees(self.column, LONGITUDE_MAX),
            east: degrees(self.column.wrapping_add(1), LONGITUDE_MAX),
            south: degrees(self.row, LATITUDE_MAX),
            north: degrees(self.row.wrapping_add(1), LATITUDE_MAX),
        }
    }

    /// Returns the cell that is offset by `east` columns and `north` rows, wrapping around the
    /// edges of the map.
    fn neighbour(self, east: i32, north: i32) -> GeoCell {
        let moved = |at: u32, by: i32| match by {
            0 => at,
            _ => at.wrapping_add_signed(by) & ((1 << self.step) - 1),
        };
        GeoCell { column: moved(self.column, east), row: moved(self.row, north), ..self }
    }

    /// Returns the half-open score range of the points in this cell.
    fn scores(self) -> (f64, f64) {
        let aligned = |bits: u64| (bits << (2 * (FINEST - self.step))) as f64;
        (aligned(self.bits()), aligned(self.bits() + 1))
    }
}

/// Moves bit `i` to position `2 * i`, leaving zeros in between.
fn spread(number: u32) -> u64 {
    let bits = u64::from(number);
    let bits = (bits | bits << 16) & 0x0000_ffff_0000_ffff;
    let bits = (bits | bits << 8) & 0x00ff_00ff_00ff_00ff;
    let bits = (bits | bits << 4) & 0x0f0f_0f0f_0f0f_0f0f;
    let bits = (bits | bits << 2) & 0x3333_3333_3333_3333;
    (bits | bits << 1) & 0x5555_5555_5555_5555
}

/// Extracts the bits at even positions. This is the inverse of `spread`.
fn every_other(bits: u64) -> u32 {
    let bits = bits & 0x5555_5555_5555_5555;
    let bits = (bits | bits >> 1) & 0x3333_3333_3333_3333;
    let bits = (bits | bits >> 2) & 0x0f0f_0f0f_0f0f_0f0f;
    let bits = (bits | bits >> 4) & 0x00ff_00ff_00ff_00ff;
    let bits = (bits | bits >> 8) & 0x0000_ffff_0000_ffff;
    (bits | bits >> 16) as u32
}

/// The shape of a search area, in the search's unit.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum GeoShape {
    /// All points within a given distance of the centre.
    Circle {
        /// The maximum distance from the centre.
        radius: f64,
    },
    /// All points within half the width to the east or west of the centre, and within half the
    /// height to the north or south.
    Box {
        /// The extent from west to east.
        width: f64,
        /// The extent from south to north.
        height: f64,
    },
}

/// The area that a search covers.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct SearchArea {
    /// The centre of the area.
    pub centre: GeoPoint,
    /// The shape around the centre.
    pub shape: GeoShape,
    /// The length in metres of the unit in which `shape` is measured.
    pub unit: f64,
}

impl SearchArea {
    /// Returns the distance of `place` from the centre in metres, or `None` if it is outside the
    /// area.
    pub(crate) fn distance(&self, place: GeoPoint) -> Option<f64> {
        let GeoPoint { longitude, latitude } = place;
        let is_inside = match self.shape {
            GeoShape::Circle { radius } => {
                let distance = self.centre.distance(place);
                return (distance <= radius * self.unit).then_some(distance);
            }
            GeoShape::Box { width, height } => {
                let east = GeoPoint { longitude: self.centre.longitude, latitude }.distance(place);
                let north = GeoPoint { longitude, latitude: self.centre.latitude }.distance(place);
                east <= width * self.unit / 2.0 && north <= height * self.unit / 2.0
            }
        };
        is_inside.then(|| self.centre.distance(place))
    }

    /// Returns at most nine half-open score ranges that cover the area, in the order in which Redis
    /// scans them. The ranges may also contain points outside the area.
    pub(crate) fn scores(&self) -> impl Iterator<Item = (f64, f64)> {
        let inside = self.bounds();
        let mut step = self.step();
        let mut centre = GeoCell::of(self.centre, step, LATITUDE_MAX);
        let (north_east, south_west) = (centre.neighbour(1, 1), centre.neighbour(-1, -1));
        let (upper, lower) = (north_east.bounds(), south_west.bounds());
        let too_small = upper.north < inside.north
            || lower.south > inside.south
            || upper.east < inside.east
            || lower.west > inside.west;
        if step > 1 && too_small {
            step -= 1;
            centre = GeoCell::of(self.centre, step, LATITUDE_MAX);
        }
        let middle = centre.bounds();
        // Skip the neighbours on any side where the centre cell already extends past the search
        // area.
        let is_needless = move |east: i32, north: i32| {
            step >= 2
                && (north < 0 && middle.south < inside.south
                    || north > 0 && middle.north > inside.north
                    || east < 0 && middle.west < inside.west
                    || east > 0 && middle.east > inside.east)
        };
        const AROUND: [(i32, i32); 9] =
            [(0, 0), (0, 1), (0, -1), (1, 0), (-1, 0), (1, 1), (-1, 1), (1, -1), (-1, -1)];
        let mut last = None;
        AROUND.into_iter().filter_map(move |(east, north)| {
            let cell = centre.neighbour(east, north);
            // In the coarsest grid the neighbours of opposite sides are the same cell.
            if is_needless(east, north) || last == Some(cell) {
                return None;
            }
            last = Some(cell);
            Some(cell.scores())
        })
    }

    /// Returns the area's bounding box. The width in degrees is computed at the edge nearest the
    /// pole, where a degree of longitude is shortest.
    fn bounds(&self) -> Bounds {
        let GeoPoint { longitude, latitude } = self.centre;
        let (width, height) = match self.shape {
            GeoShape::Circle { radius } => (radius, radius),
            GeoShape::Box { width, height } => (width / 2.0, height / 2.0),
        };
        let (width, height) = (self.unit * width, self.unit * height);
        let up = height / EARTH_RADIUS / RADIANS;
        let nearest_pole = if latitude < 0.0 { latitude - up } else { latitude + up };
        let side = width / EARTH_RADIUS / libm::cos(nearest_pole * RADIANS) / RADIANS;
        Bounds {
            west: longitude - side,
            east: longitude + side,
            south: latitude - up,
            north: latitude + up,
        }
    }

    /// Returns the finest precision, in bits per coordinate, at which one cell and its neighbours
    /// are likely to cover the area.
    fn step(&self) -> u32 {
        let mut reach = self.unit
            * match self.shape {
                GeoShape::Circle { radius } => radius,
                GeoShape::Box { width, height } => {
                    ((width / 2.0) * (width / 2.0) + (height / 2.0) * (height / 2.0)).sqrt()
                }
            };
        if reach == 0.0 {
            return FINEST;
        }
        let mut step: u32 = 1;
        while reach < HALF_EQUATOR {
            reach *= 2.0;
            step += 1;
        }
        // Cells are narrower towards the poles.
        let narrower = match self.centre.latitude.abs() {
            latitude if latitude > 80.0 => 2,
            latitude if latitude > 66.0 => 1,
            _ => 0,
        };
        step.saturating_sub(2 + narrower).clamp(1, FINEST)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn place(longitude: f64, latitude: f64) -> GeoPoint {
        GeoPoint::new(longitude, latitude).unwrap()
    }

    /// The expected values come from redis-server 7.0.15.
    #[test]
    fn scores_and_geohashes_match_redis() {
        for (longitude, latitude, score, geohash) in [
            (13.361389, 38.115556, 3479099956230698.0, "sqc8b49rny0"),
            (15.087269, 37.502669, 3479447370796909.0, "sqdtr74hyu0"),
            (0.0, 0.0, 3377699720527872.0, "s0000000000"),
            (-180.0, -85.05112878, 0.0, "00bh0hbj200"),
            (180.0, 85.05112878, 13510798882111488.0, "bp05b5048p0"),
        ] {
            let place = place(longitude, latitude);
            assert_eq!(place.score(), score, "{place:?}");
            let stored = GeoPoint::of_score(score);
            assert_eq!(stored.geohash(), geohash.as_bytes(), "{place:?}");
        }
        let stored = GeoPoint::of_score(3479099956230698.0);
        assert_eq!(format!("{:.17}", stored.longitude), "13.36138933897018433");
        assert_eq!(format!("{:.17}", stored.latitude), "38.11555639549629859");
    }

    #[test]
    fn distances_match_redis() {
        let stored = |longitude, latitude| GeoPoint::of_score(place(longitude, latitude).score());
        let (palermo, catania) = (stored(13.361389, 38.115556), stored(15.087269, 37.502669));
        assert_eq!(palermo.distance(catania), 166274.15156960033);
        assert_eq!(palermo.distance(palermo), 0.0);
        // Distances across the date line and to the antipode.
        assert_eq!(
            format!("{:.4}", stored(179.9, 0.0).distance(stored(-179.9, 0.0))),
            "22245.4377"
        );
        let half = place(0.0, 0.0).distance(place(180.0, 0.0));
        assert!((half - PI * EARTH_RADIUS).abs() < 1.0);
    }

    #[test]
    fn out_of_range_coordinates_are_rejected() {
        for (longitude, latitude) in
            [(180.1, 0.0), (-181.0, 0.0), (0.0, 86.0), (0.0, -90.0), (f64::INFINITY, 0.0)]
        {
            assert_eq!(GeoPoint::new(longitude, latitude), None);
        }
    }

    #[test]
    fn every_score_decodes_to_a_valid_point() {
        for score in [f64::INFINITY, f64::NEG_INFINITY, -1.0, 1e19, 1.5e19, 1e300, 0.5, -1e300] {
            let GeoPoint { longitude, latitude } = GeoPoint::of_score(score);
            assert!(GeoPoint::new(longitude, latitude).is_some(), "{score}");
        }
    }

    proptest! {
        #[test]
        fn points_round_trip_through_scores(longitude in -180.0..180.0, latitude in -85.0..85.0) {
            let place = place(longitude, latitude);
            let stored = GeoPoint::of_score(place.score());
            prop_assert!(place.distance(stored) < 1.0);
            prop_assert_eq!(stored.score(), place.score());
        }

        #[test]
        fn score_ranges_cover_the_search_area(
            (longitude, latitude) in (-120.0..120.0, -60.0..60.0),
            (east, north) in (-1.0..1.0, -1.0..1.0),
            (width, height) in (1.0..2000.0, 1.0..2000.0),
            circle in any::<bool>(),
        ) {
            let shape = match circle {
                true => GeoShape::Circle { radius: width },
                false => GeoShape::Box { width, height },
            };
            let area = SearchArea { centre: place(longitude, latitude), shape, unit: 1000.0 };
            // Pick a point near the centre, which may be inside or outside the area.
            let degrees = width.max(height) / 80.0;
            let near = GeoPoint::new(longitude + east * degrees, latitude + north * degrees);
            let Some(near) = near.filter(|near| area.distance(*near).is_some()) else {
                return Ok(());
            };
            let score = near.score();
            let mut ranges = area.scores();
            prop_assert!(ranges.any(|(first, end)| (first..end).contains(&score)));
        }
    }
}
