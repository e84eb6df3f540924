//! A protobuf reader that iterates over the fields of a message without copying, allocating or
//! recursing.

/// The value of one protobuf field.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ProtobufValue<'a> {
    /// An integer. A negative value is stored in two's complement.
    Varint(u64),
    /// A length-delimited value: bytes, a string or a nested message.
    Bytes(&'a [u8]),
    /// A 32-bit or 64-bit fixed-size value. It is skipped, because etcd's messages have none.
    Fixed,
}

impl<'a> ProtobufValue<'a> {
    pub(crate) fn as_bytes(self) -> Option<&'a [u8]> {
        match self {
            Self::Bytes(bytes) => Some(bytes),
            _ => None,
        }
    }

    pub(crate) fn as_str(self) -> Option<&'a str> {
        std::str::from_utf8(self.as_bytes()?).ok()
    }

    pub(crate) const fn as_u64(self) -> Option<u64> {
        match self {
            Self::Varint(value) => Some(value),
            _ => None,
        }
    }

    /// Returns the value as an `int64`, or `None` if it is not a varint.
    pub(crate) fn as_i64(self) -> Option<i64> {
        self.as_u64().map(u64::cast_signed)
    }
}

/// An iterator over the field numbers and values of a protobuf message, in stored order.
///
/// A malformed field yields a `None` item and ends the iteration. The methods are always inlined,
/// because returning a field through memory costs as much as parsing it, and each record has six
/// fields.
#[derive(Debug, Clone)]
pub(crate) struct ProtobufFields<'a> {
    remaining: &'a [u8],
}

impl<'a> ProtobufFields<'a> {
    pub(crate) const fn new(message: &'a [u8]) -> Self {
        Self { remaining: message }
    }

    /// Returns the bytes that have not been parsed yet.
    pub(crate) const fn remaining(&self) -> &'a [u8] {
        self.remaining
    }

    #[inline(always)]
    fn read_field(&mut self) -> Option<(u64, ProtobufValue<'a>)> {
        let tag = self.read_varint()?;
        let number = tag >> 3;
        if number == 0 {
            return None;
        }

        let value = match tag & 7 {
            0 => ProtobufValue::Varint(self.read_varint()?),
            1 => self.skip_fixed_value(8)?,
            2 => {
                let len = usize::try_from(self.read_varint()?).ok()?;
                let (bytes, remaining) = self.remaining.split_at_checked(len)?;
                self.remaining = remaining;
                ProtobufValue::Bytes(bytes)
            }
            5 => self.skip_fixed_value(4)?,
            _ => return None,
        };
        Some((number, value))
    }

    fn skip_fixed_value(&mut self, len: usize) -> Option<ProtobufValue<'a>> {
        self.remaining = self.remaining.get(len..)?;
        Some(ProtobufValue::Fixed)
    }

    #[inline(always)]
    fn read_varint(&mut self) -> Option<u64> {
        // Fast path: nearly every varint here is a single byte.
        if let [byte @ 0..=0x7f, remaining @ ..] = self.remaining {
            self.remaining = remaining;
            return Some(u64::from(*byte));
        }

        let mut value = 0u64;
        for shift in (0..64).step_by(7) {
            let (byte, remaining) = self.remaining.split_first()?;
            self.remaining = remaining;
            value |= u64::from(byte & 0x7f) << shift;
            if byte & 0x80 == 0 {
                return Some(value);
            }
        }
        None
    }
}

impl<'a> Iterator for ProtobufFields<'a> {
    type Item = Option<(u64, ProtobufValue<'a>)>;

    #[inline(always)]
    fn next(&mut self) -> Option<Self::Item> {
        if self.remaining.is_empty() {
            return None;
        }
        let field = self.read_field();
        if field.is_none() {
            self.remaining = &[];
        }
        Some(field)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn fields_are_returned_in_order_and_end_at_malformed_data() {
        let message = b"\x0a\x02/a\x10\x96\x01\x1d\0\0\0\0\x21\0\0\0\0\0\0\0\0";
        let fields: Option<Vec<_>> = ProtobufFields::new(message).collect();
        let expected = [
            (1, ProtobufValue::Bytes(b"/a")),
            (2, ProtobufValue::Varint(150)),
            (3, ProtobufValue::Fixed),
            (4, ProtobufValue::Fixed),
        ];
        assert_eq!(fields.unwrap(), expected);

        for malformed in
            [&b"\x0a\x05/a"[..], b"\x10", b"\x03", b"\x00\x01", b"\x1d\0\0", &[0xff; 11]]
        {
            let fields: Vec<_> = ProtobufFields::new(malformed).collect();
            assert_eq!(fields.last(), Some(&None), "{malformed:02x?}");
        }
        assert_eq!(ProtobufValue::Varint(u64::MAX).as_i64(), Some(-1));
    }

    proptest! {
        #[test]
        fn iteration_ends_on_arbitrary_bytes(bytes: Vec<u8>) {
            prop_assert!(ProtobufFields::new(&bytes).count() <= bytes.len());
        }
    }
}
