//! Vectors and points on the globe, and their distances.

use crate::arguments::{Arguments, bad};
use crate::error::{SearchResult, shown};
use crate::value::parse_number;
use half::{bf16, f16};

/// The most dimensions of a vector.
const DIMENSIONS_MAX: usize = 32_768;

/// The number of partial sums in a distance. They are independent, so the compiler uses SIMD instructions.
const LANES: usize = 16;

/// The radius that Redis assumes for the earth, in metres.
const EARTH_RADIUS: f64 = 6_372_797.560_856;

/// The options of a `VECTOR` field.
#[derive(Clone, Debug)]
pub struct VectorOptions {
    /// `FLAT`, `HNSW` or `SVS-VAMANA`. It has no effect, because every search is exact.
    pub algorithm: String,
    /// The type of the elements in a hash's value and in a query.
    pub element: ElementType,
    /// The number of elements.
    pub dimensions: usize,
    /// The measure of distance.
    pub metric: Metric,
    /// The options of the algorithm, by their names in upper case. Only `FT.INFO` uses them.
    pub tuning: Vec<(String, String)>,
}

/// The type of a vector's elements. An index holds all of them as `FLOAT32`.
#[derive(Clone, Copy, Debug)]
pub struct ElementType {
    /// The name, such as `FLOAT32`.
    pub name: &'static str,
    bytes: usize,
    decode: fn(&[u8], &mut Vec<f32>),
}

const ELEMENT_TYPES: [ElementType; 6] = [
    ElementType {
        name: "FLOAT32",
        bytes: 4,
        decode: |blob, out| decode(blob, out, f32::from_le_bytes),
    },
    ElementType {
        name: "FLOAT64",
        bytes: 8,
        decode: |blob, out| decode(blob, out, |one| f64::from_le_bytes(one) as f32),
    },
    ElementType {
        name: "FLOAT16",
        bytes: 2,
        decode: |blob, out| decode(blob, out, |one| f16::from_le_bytes(one).into()),
    },
    ElementType {
        name: "BFLOAT16",
        bytes: 2,
        decode: |blob, out| decode(blob, out, |one| bf16::from_le_bytes(one).into()),
    },
    ElementType {
        name: "INT8",
        bytes: 1,
        decode: |blob, out| decode(blob, out, |one| i8::from_le_bytes(one).into()),
    },
    ElementType {
        name: "UINT8",
        bytes: 1,
        decode: |blob, out| decode(blob, out, |[one]| one.into()),
    },
];

fn decode<const N: usize>(blob: &[u8], out: &mut Vec<f32>, element: impl Fn([u8; N]) -> f32) {
    out.extend(blob.as_chunks().0.iter().copied().map(element));
}

/// A measure of the distance between two vectors.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Metric {
    /// The square of the Euclidean distance.
    L2,
    /// 1 minus the inner product.
    InnerProduct,
    /// 1 minus the cosine of the angle.
    Cosine,
}

impl Metric {
    /// Returns the name in `FT.CREATE`.
    pub fn name(self) -> &'static str {
        match self {
            Metric::L2 => "L2",
            Metric::InnerProduct => "IP",
            Metric::Cosine => "COSINE",
        }
    }

    /// Returns the distance between two [prepared](VectorOptions::prepare) vectors.
    #[inline]
    pub(crate) fn distance(self, one: &[f32], other: &[f32]) -> f32 {
        let distance = match self {
            Metric::L2 => sum(one, other, |one, other| (one - other) * (one - other)),
            Metric::InnerProduct | Metric::Cosine => {
                1.0 - sum(one, other, |one, other| one * other)
            }
        };
        if distance.is_nan() { f32::INFINITY } else { distance }
    }
}

#[inline(always)]
fn sum(one: &[f32], other: &[f32], term: impl Fn(f32, f32) -> f32) -> f32 {
    let ((one, one_rest), (other, other_rest)) =
        (one.as_chunks::<LANES>(), other.as_chunks::<LANES>());
    let mut sums = [0.0; LANES];
    for (one, other) in one.iter().zip(other) {
        for lane in 0..LANES {
            sums[lane] += term(one[lane], other[lane]);
        }
    }
    let rest = one_rest.iter().zip(other_rest).map(|(one, other)| term(*one, *other));
    sums.into_iter().chain(rest).sum()
}

impl VectorOptions {
    /// Parses the arguments after `VECTOR`.
    pub(crate) fn parse(args: &mut Arguments<'_, '_>) -> SearchResult<VectorOptions> {
        let algorithm =
            args.option().filter(|name| ["FLAT", "HNSW", "SVS-VAMANA"].contains(&&name[..]));
        let algorithm =
            algorithm.ok_or_else(|| bad("vector similarity algorithm", "Unknown argument"))?;
        let mut list = args.list("vector similarity number of parameters")?;
        let (mut element, mut dimensions, mut metric, mut tuning) = (None, None, None, Vec::new());
        while let Some(option) = list.option() {
            let invalid = || {
                bad(&format!("vector similarity {algorithm} index `{option}`"), "Unknown argument")
            };
            let value = list.value(&option)?;
            let is = |name: &str| value.eq_ignore_ascii_case(name.as_bytes());
            match &option[..] {
                "TYPE" => {
                    element = Some(
                        ELEMENT_TYPES.into_iter().find(|one| is(one.name)).ok_or_else(invalid)?,
                    )
                }
                "DIM" => {
                    let count = shown(value)
                        .parse()
                        .ok()
                        .filter(|count| (1..=DIMENSIONS_MAX).contains(count));
                    dimensions =
                        Some(count.ok_or_else(|| {
                            bad("DIM", &format!("expected 1 to {DIMENSIONS_MAX}"))
                        })?);
                }
                "DISTANCE_METRIC" => {
                    let all = [Metric::L2, Metric::InnerProduct, Metric::Cosine];
                    metric = Some(all.into_iter().find(|one| is(one.name())).ok_or_else(invalid)?);
                }
                "INITIAL_CAP"
                | "BLOCK_SIZE"
                | "M"
                | "EF_CONSTRUCTION"
                | "EF_RUNTIME"
                | "EPSILON"
                | "COMPRESSION"
                | "CONSTRUCTION_WINDOW_SIZE"
                | "GRAPH_MAX_DEGREE"
                | "SEARCH_WINDOW_SIZE"
                | "TRAINING_THRESHOLD"
                | "REDUCE" => tuning.push((option, shown(value))),
                _ => return Err(invalid()),
            }
        }
        let missing = |name| {
            format!(
                "Missing mandatory parameter: cannot create {algorithm} index without specifying {name} argument"
            )
        };
        Ok(VectorOptions {
            element: element.ok_or_else(|| missing("TYPE"))?,
            dimensions: dimensions.ok_or_else(|| missing("DIM"))?,
            metric: metric.ok_or_else(|| missing("DISTANCE_METRIC"))?,
            algorithm,
            tuning,
        })
    }

    /// Returns the size of a vector's blob in bytes.
    pub(crate) fn blob_bytes(&self) -> usize {
        self.dimensions * self.element.bytes
    }

    /// Decodes and prepares a vector. Returns `None` if the blob has another size.
    pub(crate) fn decode(&self, blob: &[u8]) -> Option<Vec<f32>> {
        (blob.len() == self.blob_bytes()).then(|| {
            let mut vector = Vec::new();
            (self.element.decode)(blob, &mut vector);
            self.prepare(vector)
        })
    }

    /// Scales a vector to the length 1 if the metric ignores lengths.
    pub(crate) fn prepare(&self, mut vector: Vec<f32>) -> Vec<f32> {
        if self.metric == Metric::Cosine {
            let length =
                vector.iter().map(|element| f64::from(*element).powi(2)).sum::<f64>().sqrt();
            if length > 0.0 {
                vector
                    .iter_mut()
                    .for_each(|element| *element = (f64::from(*element) / length) as f32);
            }
        }
        vector
    }

    /// Returns the steps for computing one distance.
    pub(crate) fn steps(&self) -> usize {
        1 + self.dimensions / LANES
    }
}

/// A position on the globe, in degrees.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Point {
    longitude: f64,
    latitude: f64,
}

impl Point {
    /// Returns the point, or `None` if it is outside the range of Redis's `GEO` commands.
    pub(crate) fn new(longitude: f64, latitude: f64) -> Option<Point> {
        (longitude.abs() <= 180.0 && latitude.abs() <= 85.051_128_78)
            .then_some(Point { longitude, latitude })
    }

    /// Parses `longitude,latitude`.
    pub(crate) fn parse(text: &[u8]) -> Option<Point> {
        let text = text.trim_ascii();
        let at = memchr::memchr(b',', text).or_else(|| memchr::memchr(b' ', text))?;
        Point::new(parse_number(&text[..at])?, parse_number(&text[at + 1..])?)
    }

    /// Returns the distance in metres, by the haversine formula.
    pub(crate) fn distance(self, other: Point) -> f64 {
        let haversine = |degrees: f64| libm::sin(degrees.to_radians() / 2.0).powi(2);
        let widths = libm::cos(self.latitude.to_radians()) * libm::cos(other.latitude.to_radians());
        let chord = haversine(self.latitude - other.latitude)
            + widths * haversine(self.longitude - other.longitude);
        2.0 * EARTH_RADIUS * libm::asin(chord.sqrt().min(1.0))
    }

    /// Returns whether another point is at most this many metres away.
    #[inline]
    pub(crate) fn is_within(self, metres: f64, other: Point) -> bool {
        // The difference in latitude rules out most points without trigonometry.
        (self.latitude - other.latitude).abs().to_radians() * EARTH_RADIUS <= metres + 1.0
            && self.distance(other) <= metres
    }
}
