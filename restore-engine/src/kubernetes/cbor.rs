//! Converts Kubernetes' CBOR to the JSON that an API server returns for it (FORMATS.md 7).
//!
//! The result is text, because a tree would take hundreds of times the size of a hostile value.

use std::borrow::Cow;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use cbor4ii::core::dec::{self, Decode, Read as _};
use cbor4ii::core::error::Never;
use cbor4ii::core::types::{Array, Bytes, F16, Map, Tag};
use cbor4ii::core::utils::SliceReader;
use cbor4ii::core::{major, marker};
use serde_json::Value as Json;

use super::unreadable::{MAX_OBJECT_BYTES, Unreadable};

/// The encoded form of [`SELF_DESCRIBED_TAG`], which starts every CBOR value.
pub(super) const CBOR_PREFIX: &[u8] = &[0xd9, 0xd9, 0xf7];
const SELF_DESCRIBED_TAG: u64 = 55799;
/// The tag of binary data, which is base64 in JSON. Kubernetes uses untagged byte strings for text.
const BASE64_TAG: u64 = 22;
/// The maximum nesting depth, which is also that of the JSON parser.
const MAX_DEPTH: usize = 128;

const MALFORMED: Unreadable = Unreadable::Malformed("the value is truncated or malformed CBOR");
const UNKNOWN_ITEM: Unreadable = Unreadable::Unknown("the value has an unknown type of CBOR item");

impl From<dec::Error<Never>> for Unreadable {
    fn from(_: dec::Error<Never>) -> Self {
        MALFORMED
    }
}

/// Converts exactly one CBOR item to JSON text.
pub(super) fn to_json(cbor: &[u8]) -> Result<Vec<u8>, Unreadable> {
    let mut converter = Converter { reader: SliceReader::new(cbor), json: Vec::new() };
    converter.convert_item(0)?;
    if converter.peek().is_some() {
        return Err(MALFORMED);
    }
    Ok(converter.json)
}

struct Converter<'a> {
    reader: SliceReader<'a>,
    json: Vec<u8>,
}

impl<'a> Converter<'a> {
    fn convert_item(&mut self, depth: usize) -> Result<(), Unreadable> {
        if depth > MAX_DEPTH {
            return Err(Unreadable::Unknown("the value is nested more than 128 levels deep"));
        }

        let head = self.peek().ok_or(MALFORMED)?;
        match dec::if_major(head) {
            major::ARRAY => self.convert_array(depth),
            major::MAP => self.convert_map(depth),
            major::TAG => match Tag::tag(&mut self.reader)? {
                SELF_DESCRIBED_TAG => self.convert_item(depth + 1),
                BASE64_TAG if self.peek().map(dec::if_major) == Some(major::BYTES) => {
                    let Bytes::<Cow<'_, [u8]>>(bytes) = self.read()?;
                    self.write_scalar(&STANDARD.encode(bytes).into())
                }
                _ if self.peek().is_none() => Err(MALFORMED),
                _ => Err(UNKNOWN_ITEM),
            },
            _ => {
                let scalar = self.read_scalar(head)?;
                self.write_scalar(&scalar)
            }
        }
    }

    fn convert_array(&mut self, depth: usize) -> Result<(), Unreadable> {
        let length = Array::len(&mut self.reader)?;
        self.write(b"[")?;
        let mut index = 0;
        while self.start_element(index, length)? {
            self.convert_item(depth + 1)?;
            index += 1;
        }
        self.write(b"]")
    }

    fn convert_map(&mut self, depth: usize) -> Result<(), Unreadable> {
        let length = Map::len(&mut self.reader)?;
        self.write(b"{")?;
        let mut index = 0;
        while self.start_element(index, length)? {
            let key_type = dec::if_major(self.peek().ok_or(MALFORMED)?);
            if !matches!(key_type, major::BYTES | major::STRING) {
                return Err(UNKNOWN_ITEM);
            }
            self.convert_item(depth + 1)?;
            self.write(b":")?;
            self.convert_item(depth + 1)?;
            index += 1;
        }
        self.write(b"}")
    }

    /// Returns `false` at the end of a container. One without a `length` ends with a break code.
    fn start_element(&mut self, index: usize, length: Option<usize>) -> Result<bool, Unreadable> {
        let is_end = match length {
            Some(length) => index == length,
            None => dec::is_break(&mut self.reader)?,
        };
        if !is_end && index > 0 {
            self.write(b",")?;
        }
        Ok(!is_end)
    }

    fn read_scalar(&mut self, head: u8) -> Result<Json, Unreadable> {
        Ok(match (dec::if_major(head), head) {
            (major::UNSIGNED | major::NEGATIVE, _) => {
                i64::try_from(self.read::<i128>()?).map_err(|_| UNKNOWN_ITEM)?.into()
            }
            (major::BYTES, _) => {
                let Bytes::<Cow<'_, [u8]>>(bytes) = self.read()?;
                String::from_utf8_lossy(&bytes).into()
            }
            (major::STRING, _) => self.read::<String>()?.into(),
            (_, marker::FALSE | marker::TRUE | marker::NULL) => self.read::<Option<bool>>()?.into(),
            (_, marker::F16) => float(widen(self.read()?))?,
            (_, marker::F32) => float(self.read::<f32>()?.into())?,
            (_, marker::F64) => float(self.read()?)?,
            (_, marker::BREAK) => return Err(MALFORMED),
            _ => return Err(UNKNOWN_ITEM),
        })
    }

    fn read<T: Decode<'a>>(&mut self) -> Result<T, Unreadable> {
        Ok(T::decode(&mut self.reader)?)
    }

    fn peek(&mut self) -> Option<u8> {
        self.reader.fill(1).ok()?.as_ref().first().copied()
    }

    fn write_scalar(&mut self, scalar: &Json) -> Result<(), Unreadable> {
        self.write(scalar.to_string().as_bytes())
    }

    fn write(&mut self, text: &[u8]) -> Result<(), Unreadable> {
        if self.json.len() + text.len() > MAX_OBJECT_BYTES {
            return Err(Unreadable::TOO_LARGE);
        }
        self.json.extend_from_slice(text);
        Ok(())
    }
}

/// Converts a float as Go does, which writes a whole number without a fraction.
fn float(number: f64) -> Result<Json, Unreadable> {
    number.to_string().parse().map_err(|_| UNKNOWN_ITEM)
}

/// Converts a half-precision float (IEEE 754), for which Rust has no stable type.
fn widen(F16(bits): F16) -> f64 {
    let fraction = f64::from(bits & 0x3ff);
    let magnitude = match i32::from(bits >> 10 & 0x1f) {
        0 => fraction / f64::from(1 << 24),
        31 => f64::NAN,
        exponent => (1024.0 + fraction) * f64::from(1 << exponent) / f64::from(1 << 25),
    };
    if bits >> 15 == 0 { magnitude } else { -magnitude }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn complete_items_become_json() {
        let cases: [(&[u8], &str); 14] = [
            (b"\x00", "0"),
            (b"\x3b\x7f\xff\xff\xff\xff\xff\xff\xff", "-9223372036854775808"),
            (b"\xa2\x41a\x82\x01\xf5\x61b\xf6", r#"{"a":[1,true],"b":null}"#),
            (b"\xbf\x61a\x01\xff", r#"{"a":1}"#),
            (b"\x5f\x41\"\x42bc\xff", r#""\"bc""#),
            (b"\x9f\xff", "[]"),
            (b"\xd6\x42\xff\x00", r#""/wA=""#),
            (b"\xf9\x40\x00", "2"),
            (b"\xf9\xbe\x00", "-1.5"),
            (b"\xf9\x7b\xff", "65504"),
            (b"\xf9\x02\x00", "0.000030517578125"),
            (b"\xfa\x47\xc3\x50\x40", "100000.5"),
            (b"\xfb\x3f\xb9\x99\x99\x99\x99\x99\x9a", "0.1"),
            (b"\xd9\xd9\xf7\x80", "[]"),
        ];
        for (cbor, json) in cases {
            assert_eq!(String::from_utf8(to_json(cbor).unwrap()).unwrap(), json);
            assert_eq!(to_json(&[cbor, b"\0"].concat()), Err(MALFORMED), "{json} and more");
            for end in 0..cbor.len() {
                assert_eq!(to_json(&cbor[..end]), Err(MALFORMED), "{json} cut at {end}");
            }
        }
    }

    #[test]
    fn only_items_that_break_the_rules_of_cbor_are_malformed() {
        let malformed: [&[u8]; 4] =
            [b"\xff", b"\x1c", b"\x5f\x61a\xff", b"\x9b\xff\xff\xff\xff\xff\xff\xff\xff"];
        for cbor in malformed {
            assert_eq!(to_json(cbor), Err(MALFORMED), "{cbor:02x?}");
        }

        let deep = [vec![0x81; 200], vec![0]].concat();
        let nulls = [b"\x9f".to_vec(), vec![marker::NULL; MAX_OBJECT_BYTES / 4], vec![0xff]];
        let unknown: [&[u8]; 6] =
            [b"\xc1\x01", b"\xa1\x01\x02", b"\xf7", b"\xf9\x7c\x00", &deep, &nulls.concat()];
        for (number, cbor) in unknown.into_iter().enumerate() {
            assert!(matches!(to_json(cbor).err(), Some(Unreadable::Unknown(_))), "{number}");
        }
    }
}
