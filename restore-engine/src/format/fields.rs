//! A protobuf reader that iterates over the fields of a message without copying, allocating or
//! recursing.

/// The value of one protobuf field.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Value<'a> {
    /// An integer. A negative value is stored in two's complement.
    Varint(u64),
    /// A length-delimited value: bytes, a string or a nested message.
    Bytes(&'a [u8]),
    /// A 32-bit or 64-bit fixed-size value. It is skipped, because etcd's messages have none.
    Fixed,
}

impl<'a> Value<'a> {
    pub(crate) fn bytes(self) -> Option<&'a [u8]> {
        match self {
            Self::Bytes(bytes) => Some(bytes),
            _ => None,
        }
    }

    pub(crate) fn text(self) -> Option<&'a str> {
        std::str::from_utf8(self.bytes()?).ok()
    }

    pub(crate) const fn number(self) -> Option<u64> {
        match self {
            Self::Varint(value) => Some(value),
            _ => None,
        }
    }

    /// Returns the value as an `int64`, or `None` if it is not a varint.
    pub(crate) fn signed(self) -> Option<i64> {
        self.number().map(u64::cast_signed)
    }
}

/// An iterator over the field numbers and values of a protobuf message, in stored order.
///
/// A malformed field yields a `None` item and ends the iteration. The methods are always inlined,
/// because returning a field through memory costs as much as parsing it, and each record has six
/// fields.
#[derive(Debug, Clone)]
pub(crate) struct Fields<'a> {
    remaining: &'a [u8],
}

impl<'a> Fields<'a> {
    pub(crate) const fn new(message: &'a [u8]) -> Self {
        Self { remaining: message }
    }

    /// Returns the bytes that have not been parsed yet.
    pub(crate) const fn remaining(&self) -> &'a [u8] {
        self.remaining
    }

    #[inline(always)]
    fn read_field(&mut self) -> Option<(u64, Value<'a>)> {
        let tag = self.read_varint()?;
        let number = tag >> 3;
        if number == 0 {
            return None;
        }

        let value = match tag & 7 {
            0 => Value::Varint(self.read_varint()?),
            1 => self.skip(8)?,
            2 => {
                let len = usize::try_from(self.read_varint()?).ok()?;
                let (bytes, remaining) = self.remaining.split_at_checked(len)?;
                self.remaining = remaining;
                Value::Bytes(bytes)
            }
            5 => self.skip(4)?,
            _ => return None,
        };
        Some((number, value))
    }

    fn skip(&mut self, len: usize) -> Option<Value<'a>> {
        self.remaining = self.remaining.get(len..)?;
        Some(Value::Fixed)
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

impl<'a> Iterator for Fields<'a> {
    type Item = Option<(u64, Value<'a>)>;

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
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn fields_are_returned_in_order_and_end_at_malformed_data() {
        let message = b"\x0a\x02/a\x10\x96\x01\x1d\0\0\0\0\x21\0\0\0\0\0\0\0\0";
        let fields: Option<Vec<_>> = Fields::new(message).collect();
        let expected = [
            (1, Value::Bytes(b"/a")),
            (2, Value::Varint(150)),
            (3, Value::Fixed),
            (4, Value::Fixed),
        ];
        assert_eq!(fields.unwrap(), expected);

        for malformed in
            [&b"\x0a\x05/a"[..], b"\x10", b"\x03", b"\x00\x01", b"\x1d\0\0", &[0xff; 11]]
        {
            let fields: Vec<_> = Fields::new(malformed).collect();
            assert_eq!(fields.last(), Some(&None), "{malformed:02x?}");
        }
        assert_eq!(Value::Varint(u64::MAX).signed(), Some(-1));
    }

    proptest! {
        #[test]
        fn iteration_ends_on_arbitrary_bytes(bytes: Vec<u8>) {
            prop_assert!(Fields::new(&bytes).count() <= bytes.len());
        }
    }
}
