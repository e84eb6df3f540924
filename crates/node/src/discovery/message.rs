//! Encodes an SRV query (RFC 2782), and decodes its response.

use std::io;

use simple_dns::rdata::{RData, SRV};
use simple_dns::{CLASS, Name, Packet, PacketFlag, Question, RCODE, TYPE, header_buffer};

/// A DNS SRV record: the host and port of a service. Records sort by priority.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SrvRecord {
    priority: u16,
    pub(super) target: String,
    pub(super) port: u16,
}

/// The result of an SRV query.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum SrvResponse {
    /// The matching records. The list is empty if the name does not exist.
    Records(Vec<SrvRecord>),
    /// The response did not fit in the message, so the query must be repeated over TCP.
    Truncated,
}

pub(super) fn encode_srv_query(name: &str, id: u16) -> io::Result<Vec<u8>> {
    let invalid = || io::Error::new(io::ErrorKind::InvalidInput, "not a valid DNS name");
    if name.split('.').any(str::is_empty) {
        return Err(invalid());
    }
    let name = Name::new(name).map_err(|_| invalid())?;

    let mut query = Packet::new_query(id);
    query.set_flags(PacketFlag::RECURSION_DESIRED);
    query.questions.push(Question::new(name, TYPE::SRV.into(), CLASS::IN.into(), false));
    query.build_bytes_vec().map_err(io::Error::other)
}

pub(super) fn decode_srv_response(query: &[u8], response: &[u8]) -> io::Result<SrvResponse> {
    let malformed = || io::Error::new(io::ErrorKind::InvalidData, "the DNS response is malformed");
    let query = Packet::parse(query).map_err(io::Error::other)?;

    // Check the header first, because a truncated or negative response may have an incomplete body.
    let has_flag = |flag| header_buffer::has_flags(response, flag).unwrap_or(false);
    if !has_flag(PacketFlag::RESPONSE) || header_buffer::id(response).ok() != Some(query.id()) {
        return Err(malformed());
    }
    if has_flag(PacketFlag::TRUNCATION) {
        return Ok(SrvResponse::Truncated);
    }

    match header_buffer::rcode(response).map_err(|_| malformed())? {
        RCODE::NoError => {
            read_srv_answers(&query, response).map(SrvResponse::Records).ok_or_else(malformed)
        }
        RCODE::NameError => Ok(SrvResponse::Records(Vec::new())),
        code => Err(io::Error::other(format!("the DNS query failed with response code {code:?}"))),
    }
}

/// Returns the SRV records in a response, or `None` if the response is malformed or answers a
/// different question.
fn read_srv_answers(query: &Packet<'_>, response: &[u8]) -> Option<Vec<SrvRecord>> {
    let response = Packet::parse(response).ok()?;
    let question = |packet: &Packet<'_>| Some(packet.questions.first()?.qname.to_string());
    if !question(&response)?.eq_ignore_ascii_case(&question(query)?) {
        return None;
    }

    let mut records = Vec::new();
    for answer in &response.answers {
        let RData::SRV(SRV { priority, port, target, .. }) = &answer.rdata else { continue };
        // The target becomes part of a URL, so only the characters of host names are accepted.
        let is_allowed = |byte: &u8| byte.is_ascii_alphanumeric() || b"-_".contains(byte);
        if !target.as_bytes().flatten().all(is_allowed) {
            return None;
        }
        // A target of "." means that the service is not available.
        if !target.get_labels().is_empty() {
            records.push(SrvRecord {
                priority: *priority,
                target: target.to_string(),
                port: *port,
            });
        }
    }
    Some(records)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TYPE_SRV: u16 = 33;
    const CLASS_INTERNET: u16 = 1;
    const IS_RESPONSE: u16 = 0x8000;
    const IS_TRUNCATED: u16 = 0x0200;
    const NO_SUCH_NAME: u16 = 3;
    const POINTER: u8 = 0xc0;
    /// The offset of `test` in [`query`].
    const DOMAIN_OFFSET: u8 = 20;

    fn query() -> Vec<u8> {
        encode_srv_query("_s._tcp.test", 7).unwrap()
    }

    /// Builds a response with one SRV record for port 2379.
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
        let single_record = |target: &str| {
            let record = SrvRecord { priority: 10, target: target.to_owned(), port: 2379 };
            Some(SrvResponse::Records(vec![record]))
        };
        let own_offset = u8::try_from(query().len() + 18).unwrap();
        let cases: [(u16, &[u8], _); 8] = [
            (0, b"\x01a\x01b\0", single_record("a.b")),
            (0, &[1, b'a', POINTER, DOMAIN_OFFSET], single_record("a.test")),
            (0, b"\0", Some(SrvResponse::Records(Vec::new()))),
            (NO_SUCH_NAME, b"", Some(SrvResponse::Records(Vec::new()))),
            (IS_TRUNCATED, b"", Some(SrvResponse::Truncated)),
            (2, b"\x01a\0", None),
            (0, b"\x03a@b\0", None),
            (0, &[POINTER, own_offset], None),
        ];
        for (flags, target, expected) in cases {
            let decoded = decode_srv_response(&query(), &response(flags, target));
            assert_eq!(decoded.ok(), expected, "{flags} {target:?}");
        }
    }

    #[test]
    fn incomplete_or_mismatched_response_is_rejected() {
        let complete = response(0, b"\x01a\0");
        for length in 0..complete.len() {
            assert!(decode_srv_response(&query(), &complete[..length]).is_err(), "{length}");
        }
        for (name, id) in [("_s._tcp.test", 8), ("_t._tcp.test", 7)] {
            assert!(decode_srv_response(&encode_srv_query(name, id).unwrap(), &complete).is_err());
        }
    }

    #[test]
    fn invalid_names_are_not_sent() {
        for name in [String::new(), "a..b".to_owned(), "a".repeat(64), "a.".repeat(127) + "a"] {
            assert!(encode_srv_query(&name, 0).is_err(), "{name}");
        }
    }
}
