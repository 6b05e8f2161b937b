//! Turns the credentials of an HTTP request into gRPC metadata. The gateway verifies them.

use http::{
    HeaderMap, HeaderValue,
    header::{AUTHORIZATION, COOKIE},
};
use percent_encoding::percent_decode;

use crate::{Error, Result};

const TICKET: &[u8] = b"PVEAuthCookie";
const TOKEN: &[u8] = b"PVEAPIToken";
const CSRF_HEADER: &str = "csrfpreventiontoken";

/// The value in `NAME=VALUE` or `NAME VALUE`.
fn value_of<'a>(text: &'a [u8], name: &[u8]) -> Option<&'a [u8]> {
    let (separator, value) = text.trim_ascii().strip_prefix(name)?.split_first()?;
    matches!(separator, b'=' | b' ').then_some(value.trim_ascii())
}

/// The metadata for the request's gRPC calls; empty if it has no credentials. A ticket wins over a token.
///
/// With `needs_csrf`, a ticket is always accompanied by a CSRF token, which is empty if the request has none.
pub(crate) fn metadata(headers: &HeaderMap, needs_csrf: bool) -> Result<HeaderMap> {
    let malformed = |text: &str| Error::new(401, text).headline("Authentication failed!");
    let authorization = headers.get(AUTHORIZATION).map(HeaderValue::as_bytes);
    let cookies = headers.get_all(COOKIE).iter().flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
    let ticket =
        cookies.chain(authorization).find_map(|text| value_of(text, TICKET).filter(|text| !text.is_empty()));
    let mut metadata = HeaderMap::new();
    let (scheme, secret): (_, Vec<u8>) = match (ticket, authorization) {
        (Some(ticket), _) => {
            if needs_csrf {
                let token = headers.get(CSRF_HEADER).cloned().unwrap_or(HeaderValue::from_static(""));
                metadata.insert(CSRF_HEADER, token);
            }
            let unquoted = ticket.strip_prefix(b"\"").and_then(|rest| rest.strip_suffix(b"\""));
            (TICKET, percent_decode(unquoted.unwrap_or(ticket)).collect())
        }
        (None, Some(authorization)) => {
            let expected = "expected 'Authorization: PVEAPIToken=USER@REALM!NAME=SECRET'";
            let token = value_of(authorization, TOKEN).ok_or_else(|| malformed(expected))?;
            (TOKEN, token.to_vec())
        }
        (None, None) => return Ok(metadata),
    };
    let value = HeaderValue::from_bytes(&[scheme, b"=", &secret].concat());
    let mut value = value.map_err(|_| malformed("the ticket is malformed; log in again"))?;
    value.set_sensitive(true);
    metadata.insert(AUTHORIZATION, value);
    Ok(metadata)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(headers: &[(&'static str, &'static str)], needs_csrf: bool) -> Result<Vec<String>, u16> {
        let headers = headers.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()));
        let metadata = metadata(&headers.collect(), needs_csrf).map_err(|error| error.status())?;
        let value = |name: &str| Some(metadata.get(name)?.to_str().unwrap().to_owned());
        Ok(["authorization", CSRF_HEADER].into_iter().filter_map(value).collect())
    }

    #[test]
    fn tickets_and_tokens_are_found_in_every_spelling() {
        let (ticket, token) = ("PVEAuthCookie=PVE:a@pve::x+y=", ("authorization", "PVEAPIToken a@pve!t=s"));
        let cookie = ("cookie", "a=b; PVEAuthCookie=PVE%3Aa%40pve::x+y=; path=/");
        assert_eq!(found(&[cookie, token], false).unwrap(), [ticket]);
        assert_eq!(found(&[("authorization", ticket)], true).unwrap(), [ticket, ""]);
        assert_eq!(found(&[cookie, (CSRF_HEADER, "1:m")], true).unwrap(), [ticket, "1:m"]);
        assert_eq!(found(&[token], true).unwrap(), ["PVEAPIToken=a@pve!t=s"]);
        assert_eq!(found(&[("cookie", "xPVEAuthCookie=t")], true), Ok(Vec::new()));
        assert_eq!(found(&[("authorization", "Bearer t")], false), Err(401));
        assert_eq!(found(&[("cookie", "PVEAuthCookie=a%0Ab")], false), Err(401));
    }
}
