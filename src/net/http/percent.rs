//! Percent-decoding of keys and values in paths and query strings.
//!
//! Common URL decoders produce text or tolerate invalid escapes. Keys are arbitrary bytes, and a
//! mistyped escape would silently name a different key, so this module decodes to bytes and rejects
//! invalid escapes.

/// Decodes a path segment. Returns `None` if a `%` is not followed by two hexadecimal digits.
pub(super) fn decode(text: &str) -> Option<Vec<u8>> {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.bytes();
    while let Some(byte) = rest.next() {
        bytes.push(match byte {
            b'%' => digit(rest.next()?)? << 4 | digit(rest.next()?)?,
            byte => byte,
        });
    }
    Some(bytes)
}

fn digit(byte: u8) -> Option<u8> {
    char::from(byte).to_digit(16).map(|digit| digit as u8)
}

/// Parses a query string and returns the values of the `known` parameters, in order. As in HTML
/// forms, `+` means a space. Fails with a message if a parameter is unknown, repeated or badly
/// encoded.
pub(super) fn parameters<const N: usize>(
    query: &str,
    known: [&str; N],
) -> Result<[Option<Vec<u8>>; N], String> {
    let mut values = [const { None }; N];
    for pair in query.split('&').filter(|pair| !pair.is_empty()) {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        let Some(at) = known.iter().position(|known| *known == name) else {
            return Err(match known.is_empty() {
                true => format!("unknown parameter {name:?}"),
                false => format!("unknown parameter {name:?}: try {}", known.join(", ")),
            });
        };
        let value = decode(&value.replace('+', " "));
        let value =
            value.ok_or_else(|| format!("{name}: invalid percent-encoding, write % as %25"))?;
        if values[at].replace(value).is_some() {
            return Err(format!("{name} is given twice"));
        }
    }
    Ok(values)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_byte_can_be_decoded() {
        let every: Vec<u8> = (0..=255).collect();
        let encoded: String = every.iter().map(|byte| format!("%{byte:02x}")).collect();
        assert_eq!(decode(&encoded), Some(every));
        assert_eq!(decode("a+b%2Fc%2f"), Some(b"a+b/c/".to_vec()));
        for wrong in ["%", "a%2", "%zz", "%+1", "%2%"] {
            assert_eq!(decode(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn unknown_and_repeated_parameters_are_rejected() {
        let read = |query| parameters(query, ["key", "value"]);
        let some = |text: &str| Some(text.as_bytes().to_vec());
        assert_eq!(read(""), Ok([None, None]));
        assert_eq!(read("value=a+b%3D%2B=&key=k"), Ok([some("k"), some("a b=+=")]));
        assert_eq!(read("key&value="), Ok([some(""), some("")]));
        assert_eq!(read("ky=1"), Err("unknown parameter \"ky\": try key, value".to_owned()));
        assert_eq!(read("key=1&key=2"), Err("key is given twice".to_owned()));
        assert_eq!(read("key=%"), Err("key: invalid percent-encoding, write % as %25".to_owned()));
        assert_eq!(parameters("x=1", []), Err("unknown parameter \"x\"".to_owned()));
    }
}
