//! The wire format of an SRV query and its response (RFC 1035, section 4, and RFC 2782).

use std::io;

const HEADER_BYTES: usize = 12;
const MAX_LABEL_BYTES: u8 = 63;
const MAX_NAME_BYTES: usize = 253;
/// Labels and compression pointers in one name. The limit ends a loop of pointers.
const MAX_NAME_PARTS: usize = 256;

const TYPE_SRV: u16 = 33;
const CLASS_INTERNET: u16 = 1;
const IS_RESPONSE: u16 = 0x8000;
const IS_TRUNCATED: u16 = 0x0200;
const RECURSION_DESIRED: u16 = 0x0100;
const RESPONSE_CODE: u16 = 0x000f;
const NO_SUCH_NAME: u16 = 3;
const POINTER: u8 = 0xc0;

/// One host that offers a service. Records sort by priority.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SrvRecord {
    priority: u16,
    pub(super) target: String,
    pub(super) port: u16,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Response {
    /// Empty if the name does not exist.
    Records(Vec<SrvRecord>),
    Truncated,
}

pub(super) fn encode_query(name: &str, id: u16) -> io::Result<Vec<u8>> {
    let invalid = || io::Error::new(io::ErrorKind::InvalidInput, "not a valid DNS name");
    if name.len() > MAX_NAME_BYTES {
        return Err(invalid());
    }

    let mut query = [id, RECURSION_DESIRED, 1, 0, 0, 0].map(u16::to_be_bytes).concat();
    for label in name.split('.') {
        let length = u8::try_from(label.len()).ok();
        query.push(length.filter(|n| (1..=MAX_LABEL_BYTES).contains(n)).ok_or_else(invalid)?);
        query.extend(label.as_bytes());
    }
    query.push(0);
    query.extend([TYPE_SRV, CLASS_INTERNET].map(u16::to_be_bytes).concat());
    Ok(query)
}

pub(super) fn decode_response(query: &[u8], response: &[u8]) -> io::Result<Response> {
    let malformed = || io::Error::new(io::ErrorKind::InvalidData, "malformed response");
    let flags = read_u16(response, 2).ok_or_else(malformed)?;
    if flags & IS_RESPONSE == 0 || read_u16(response, 0) != read_u16(query, 0) {
        return Err(malformed());
    }
    if flags & IS_TRUNCATED != 0 {
        return Ok(Response::Truncated);
    }

    match flags & RESPONSE_CODE {
        0 => read_answers(query, response).map(Response::Records).ok_or_else(malformed),
        NO_SUCH_NAME => Ok(Response::Records(Vec::new())),
        code => Err(io::Error::other(format!("response code {code}"))),
    }
}

// Offsets cannot overflow: each is a successful read's position plus a 16-bit length.
fn read_answers(query: &[u8], response: &[u8]) -> Option<Vec<SrvRecord>> {
    let question = response.get(HEADER_BYTES..query.len())?;
    if !question.eq_ignore_ascii_case(query.get(HEADER_BYTES..)?) {
        return None;
    }

    let mut records = Vec::new();
    let mut at = query.len();
    for _ in 0..read_u16(response, 6)? {
        // After the owner's name: type, class, TTL, length of the data, data.
        let (_, fields) = read_name(response, at)?;
        let data = fields + 10;
        at = data + usize::from(read_u16(response, fields + 8)?);
        if read_u16(response, fields)? != TYPE_SRV {
            continue;
        }

        let (target, _) = read_name(response, data + 6).filter(|(_, end)| *end == at)?;
        // The root as the target means that the service is not available.
        if !target.is_empty() {
            let priority = read_u16(response, data)?;
            records.push(SrvRecord { priority, target, port: read_u16(response, data + 4)? });
        }
    }
    Some(records)
}

/// Returns a name and the offset that follows it. The name becomes part of a URL, so only the
/// characters of host names are accepted.
fn read_name(message: &[u8], mut at: usize) -> Option<(String, usize)> {
    let is_allowed = |byte: &u8| byte.is_ascii_alphanumeric() || b"-_".contains(byte);
    let mut labels = Vec::new();
    let mut end = None;
    for _ in 0..MAX_NAME_PARTS {
        match *message.get(at)? {
            0 => {
                let name = Some(labels.join(".")).filter(|name| name.len() <= MAX_NAME_BYTES)?;
                return Some((name, end.unwrap_or(at + 1)));
            }
            POINTER.. => {
                end.get_or_insert(at + 2);
                at = usize::from(read_u16(message, at)? & 0x3fff);
            }
            length @ ..=MAX_LABEL_BYTES => {
                let label = message.get(at + 1..)?.get(..length.into())?;
                let label = Some(label).filter(|label| label.iter().all(is_allowed))?;
                labels.push(std::str::from_utf8(label).ok()?);
                at += 1 + label.len();
            }
            _ => return None,
        }
    }
    None
}

fn read_u16(message: &[u8], at: usize) -> Option<u16> {
    message.get(at..)?.first_chunk().copied().map(u16::from_be_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The offset of `test` in [`query`].
    const DOMAIN: u8 = 20;

    fn query() -> Vec<u8> {
        encode_query("_s._tcp.test", 7).unwrap()
    }

    /// A response with one SRV record for port 2379.
    fn response(flags: u16, target: &[u8]) -> Vec<u8> {
        let mut response = query();
        response[2..4].copy_from_slice(&(IS_RESPONSE | flags).to_be_bytes());
        response[7] = 1;
        let length = u16::try_from(6 + target.len()).unwrap();
        let record = [0xc00c, TYPE_SRV, CLASS_INTERNET, 0, 60, length, 10, 0, 2379];
        [&response, &record.map(u16::to_be_bytes).concat(), target].concat()
    }

    #[test]
    fn responses_are_decoded_or_rejected() {
        let found = |target: &str| {
            let record = SrvRecord { priority: 10, target: target.to_owned(), port: 2379 };
            Some(Response::Records(vec![record]))
        };
        let own_offset = u8::try_from(query().len() + 18).unwrap();
        let cases: [(u16, &[u8], _); 8] = [
            (0, b"\x01a\x01b\0", found("a.b")),
            (0, &[1, b'a', POINTER, DOMAIN], found("a.test")),
            (0, b"\0", Some(Response::Records(Vec::new()))),
            (NO_SUCH_NAME, b"", Some(Response::Records(Vec::new()))),
            (IS_TRUNCATED, b"", Some(Response::Truncated)),
            (2, b"\x01a\0", None),
            (0, b"\x03a@b\0", None),
            (0, &[POINTER, own_offset], None),
        ];
        for (flags, target, expected) in cases {
            let decoded = decode_response(&query(), &response(flags, target));
            assert_eq!(decoded.ok(), expected, "{flags} {target:?}");
        }
    }

    #[test]
    fn a_response_that_is_cut_short_or_for_another_query_is_rejected() {
        let whole = response(0, b"\x01a\0");
        for length in 0..whole.len() {
            assert!(decode_response(&query(), &whole[..length]).is_err(), "{length}");
        }
        for (name, id) in [("_s._tcp.test", 8), ("_t._tcp.test", 7)] {
            assert!(decode_response(&encode_query(name, id).unwrap(), &whole).is_err());
        }
    }

    #[test]
    fn invalid_names_are_not_sent() {
        for name in [String::new(), "a..b".to_owned(), "a".repeat(64), "a.".repeat(127) + "a"] {
            assert!(encode_query(&name, 0).is_err(), "{name}");
        }
    }
}
