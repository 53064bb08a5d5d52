//! Parses the HTTP address of an nsqlookupd or member, and the address of an nsqd. PURE.

use std::fmt;

use form_urlencoded::Serializer;
use hyper::http::uri::Authority;

use crate::net::address::check_host_port;

/// `http://host:port` or `https://host:port`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Address {
    is_https: bool,
    authority: Authority,
}

impl Address {
    /// Parses `http://host:port`, `https://host:port`, or `host:port` as in nsqadmin.
    pub(crate) fn parse(text: &str) -> Result<Address, String> {
        // As in "host1:4161, host2:4161".
        let text = text.trim();
        let invalid = || "must be http://host:port".to_string();
        let (is_https, rest) = match text.strip_prefix("https://") {
            Some(rest) => (true, rest),
            None => (false, text.strip_prefix("http://").unwrap_or(text)),
        };
        let host_port = rest.strip_suffix('/').unwrap_or(rest);
        // Without a scheme, a single word may not be meant as an address at all.
        if rest != text && check_host_port(&format!("{host_port}:1")).is_ok() {
            let port = if is_https { 4163 } else { 4161 };
            return Err(format!("must include a port, such as :{port}"));
        }
        check_host_port(host_port).map_err(|_| invalid())?;
        let authority: Authority = host_port.parse().map_err(|_| invalid())?;
        // An authority may also contain a user name.
        if authority.as_str().contains('@') {
            return Err(invalid());
        }
        Ok(Address {
            is_https,
            authority,
        })
    }

    /// Returns the URL of a request, with percent-encoded query parameters.
    pub(crate) fn url(&self, path: &str, params: &[(&str, &str)]) -> String {
        let url = format!("{self}{path}");
        if params.is_empty() {
            return url;
        }
        let query_start = url.len() + 1;
        let mut url = Serializer::for_suffix(url + "?", query_start);
        url.extend_pairs(params).finish()
    }

    /// The address without its scheme.
    pub(crate) fn host_port(&self) -> &str {
        self.authority.as_str()
    }

    /// Whether it is reached by HTTPS.
    pub(crate) fn is_https(&self) -> bool {
        self.is_https
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.is_https { "https" } else { "http" };
        write!(f, "{scheme}://{}", self.authority)
    }
}

/// Parses the address of an nsqd, with or without brackets around an IPv6 host. Returns the form without brackets,
/// which members of every version understand.
pub(crate) fn parse_nsqd_address(text: &str) -> Result<String, std::convert::Infallible> {
    let bracketed = text
        .strip_prefix('[')
        .and_then(|rest| rest.rsplit_once("]:"));
    Ok(match bracketed {
        Some((host, port)) if host.contains(':') => format!("{host}:{port}"),
        _ => text.into(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::address::join_host_port;

    #[test]
    fn addresses_are_parsed_and_normalized() {
        for (text, shown) in [
            ("http://old:4161", "http://old:4161"),
            ("http://old:4161/", "http://old:4161"),
            ("old:4161", "http://old:4161"),
            ("http://[::1]:4161", "http://[::1]:4161"),
            ("http://my_host:80", "http://my_host:80"),
            ("https://old:4161/", "https://old:4161"),
            (" old:4161", "http://old:4161"),
        ] {
            assert_eq!(Address::parse(text).unwrap().to_string(), shown);
        }
        for text in [
            "",
            "old",
            "http://",
            "http://old:x",
            "http://old:70000",
            "ftp://old:4161",
            "http://me@old:4161",
            "http://me:word@old:4161",
            "http://old:4161/topics",
            "http://old?x:4161",
            "http://old#x:4161",
            "http://o ld:4161",
        ] {
            let message = Address::parse(text).unwrap_err();
            assert_eq!(message, "must be http://host:port", "{text}");
        }
    }

    #[test]
    fn the_printed_address_of_an_nsqd_is_accepted() {
        for (host, printed) in [("nsqd1", "nsqd1:4150"), ("fd00::7", "[fd00::7]:4150")] {
            assert_eq!(join_host_port(host, 4150), printed);
            let plain = format!("{host}:4150");
            assert_eq!(parse_nsqd_address(printed).unwrap(), plain);
            assert_eq!(parse_nsqd_address(&plain).unwrap(), plain);
        }
    }

    #[test]
    fn query_parameters_are_percent_encoded() {
        let address = Address::parse("http://old:4161").unwrap();
        assert_eq!(address.url("/ping", &[]), "http://old:4161/ping");
        let url = address.url("/channels", &[("topic", "a#ephemeral"), ("x", "1&y=2 ")]);
        assert_eq!(
            url,
            "http://old:4161/channels?topic=a%23ephemeral&x=1%26y%3D2+"
        );
    }

    #[test]
    fn comparison_ignores_case_and_the_default_scheme() {
        let parse = |text| Address::parse(text).unwrap();
        assert_eq!(parse("http://Old:4161/"), parse("old:4161"));
        assert_ne!(parse("old:4161"), parse("old:4261"));
    }

    #[test]
    fn a_missing_port_is_named() {
        for (text, port) in [
            ("https://old", 4163),
            ("http://old/", 4161),
            ("https://[::1]", 4163),
        ] {
            let expected = format!("must include a port, such as :{port}");
            assert_eq!(Address::parse(text), Err(expected));
        }
    }
}
