//! The URL of a server, as `redis-cli -u` and the client libraries take it:
//!
//! ```text
//! redis://[[USER]:PASSWORD@]HOST[:PORT][,HOST[:PORT]]...[/DATABASE]     rediss:// for TLS
//! ```
//!
//! The list of hosts is an extension, with the syntax of PostgreSQL's and MongoDB's URLs.
//! A URL may contain a password, so no message repeats it.

use quorate_base::node::NODES_MAX;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

const DEFAULT_PORT: u16 = 6379;

/// The parts of a URL. An empty `user` stands for the default user.
#[cfg_attr(test, derive(Debug, PartialEq))]
pub(crate) struct Url {
    pub is_tls: bool,
    pub user: String,
    pub password: Option<Vec<u8>>,
    /// The hosts and their ports, of which there is at least one.
    pub addresses: Vec<(String, u16)>,
    pub database: Option<u32>,
    /// The parameter `ssl_ca_certs`, as in redis-py. Other parameters are ignored.
    pub cacert: Option<PathBuf>,
}

impl Url {
    /// Parses a URL. The error does not repeat it.
    pub(crate) fn parse(url: &str) -> Result<Url, String> {
        let invalid = |problem: &str| format!("invalid URL: {problem}, as in redis://HOST:6379/0");
        let (is_tls, rest) = match url.split_once("://") {
            Some(("redis" | "valkey", rest)) => (false, rest),
            Some(("rediss" | "valkeys", rest)) => (true, rest),
            _ => return Err(invalid("it must start with redis:// or rediss://")),
        };
        // Split at the last `@`, so that a password may contain an unescaped `@` or `/`.
        let (login, rest) = rest.rsplit_once('@').unwrap_or(("", rest));
        let (user, password) = login.split_once(':').unwrap_or((login, ""));
        let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
        let cacert = query.split('&').find_map(|pair| pair.strip_prefix("ssl_ca_certs="));
        let (addresses, database) = rest.split_once('/').unwrap_or((rest, ""));
        let addresses: Result<Vec<_>, _> = addresses.split(',').map(parse_address).collect();
        let addresses = addresses.map_err(invalid)?;
        if addresses.len() > NODES_MAX {
            return Err(invalid(&format!("it must name at most {NODES_MAX} hosts")));
        }
        let database = (!database.is_empty()).then(|| database.parse()).transpose();
        Ok(Url {
            is_tls,
            cacert: cacert.map(|path| OsString::from_vec(percent_decode(path)).into()),
            user: String::from_utf8_lossy(&percent_decode(user)).into_owned(),
            password: (!password.is_empty()).then(|| percent_decode(password)),
            addresses,
            database: database.map_err(|_| invalid("the database must be a number"))?,
        })
    }
}

fn parse_address(address: &str) -> Result<(String, u16), &'static str> {
    let address = address.trim();
    let (host, port) = match address.rsplit_once(':') {
        Some((host, port)) if !address.ends_with(']') => {
            (host, port.parse().map_err(|_| "the port must be a number")?)
        }
        _ => (address, DEFAULT_PORT),
    };
    match host.trim_start_matches('[').trim_end_matches(']') {
        "" => Err("a host is missing"),
        host => Ok((host.to_owned(), port)),
    }
}

/// Replaces each `%XX` with its byte. Any other `%` is kept.
fn percent_decode(text: &str) -> Vec<u8> {
    let digit = |byte: &u8| char::from(*byte).to_digit(16);
    let (mut decoded, mut rest) = (Vec::new(), text.as_bytes());
    while let [first, tail @ ..] = rest {
        rest = tail;
        if let (b'%', [high, low, tail @ ..]) = (first, tail)
            && let (Some(high), Some(low)) = (digit(high), digit(low))
        {
            decoded.push((high * 16 + low) as u8);
            rest = tail;
        } else {
            decoded.push(*first);
        }
    }
    decoded
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_parts_are_optional() {
        let plain = || Url::parse("redis://cache").unwrap();
        assert_eq!((plain().addresses, plain().database), (vec![("cache".into(), 6379)], None));
        assert_eq!(Url::parse("redis://cache/"), Ok(plain()));
        let password = Some(b"a@/b c%".to_vec());
        assert_eq!(
            Url::parse("redis://:a@/b%20c%@cache"),
            Ok(Url { password: password.clone(), ..plain() })
        );
        let addresses = vec![("::1".into(), 7000), ("b".into(), 6379), ("c".into(), 1)];
        assert_eq!(
            Url::parse("rediss://ann:a%40%2fb%20c%25@[::1]:7000,b,c:1/3?x=1&ssl_ca_certs=/ca"),
            Ok(Url {
                is_tls: true,
                user: "ann".into(),
                password,
                addresses,
                database: Some(3),
                cacert: Some("/ca".into())
            })
        );
        assert_eq!(Url::parse("redis://[::1]").unwrap().addresses[0].1, 6379);
        assert!(Url::parse("redis://a,,b").is_err());
    }

    #[test]
    fn errors_do_not_repeat_the_password() {
        for url in ["http://:secret@h", "redis://:secret@", "redis://u:secret", "redis://h/secret"]
        {
            let error = Url::parse(url).unwrap_err();
            assert!(error.starts_with("invalid URL") && !error.contains("secret"), "{error}");
        }
    }
}
