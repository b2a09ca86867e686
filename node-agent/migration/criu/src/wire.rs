//! A strict, field-by-field protobuf codec for the messages in CRIU's images.
//!
//! Image validation must see the same values as CRIU. Protobuf libraries differ in how they handle
//! duplicate fields, oversized integers and strings with a NUL byte, so this parser rejects all
//! three. Unlike prost, it preserves unknown fields, so that an image can be rewritten.
//! [`crate::messages`] gives the fields names and types.

use std::borrow::Cow;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use prost::encoding::{WireType, decode_key, decode_varint, encode_key, encode_varint};
use thiserror::Error;

/// Size limit for a CRIU image file that is read for validation before a restore. Bounds what a
/// malicious source makes the target allocate, and is far above a real image without pages.
pub const IMAGE_BYTES_MAX: u64 = 256 << 20;

/// Maximum number of fields in one protobuf message. Bounds memory use, because a parsed field is
/// larger than its encoding. Far above the 65,530 mappings that Linux allows a process by default.
const FIELDS_MAX: usize = 1 << 20;

/// An error parsing a protobuf message in a CRIU image.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum MalformedMessage {
    /// The bytes are not a valid protobuf message, or have too many fields.
    #[error("protobuf message is corrupt or too long")]
    Corrupt,
    /// The protobuf field with this number is missing, duplicated or invalid.
    #[error("protobuf field {0} is missing, duplicated or has an invalid value")]
    Field(u32),
    /// An entry or a nested message is missing, although others depend on it.
    #[error("a required protobuf message is missing")]
    Incomplete,
}

/// A protobuf message that borrows from the image `'a`.
pub trait Message<'a> {
    fn from_raw(raw: RawMessage<'a>) -> Self;

    /// Encodes all fields, including those that the type doesn't declare.
    fn encode(&self) -> Vec<u8>;
}

/// The type of a protobuf field's value. It may borrow from the message `'m` or the image `'a`.
pub trait FieldType<'m, 'a>: Sized {
    /// What a missing required field reads as. With `None`, reading such a field fails.
    const DEFAULT: Option<Self> = None;

    /// Returns `None` unless the value is of this type, without loss.
    fn from_value(value: &'m Value<'a>) -> Option<Self>;

    fn to_value(&self) -> Value<'a>;
}

/// A schema-less protobuf message: a list of field numbers and values.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RawMessage<'a>(Vec<(u32, Value<'a>)>);

/// The value of a protobuf field, as it is encoded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Value<'a> {
    Number(u64),
    Bytes(Cow<'a, [u8]>),
}

/// Parses the length-prefixed protobuf entries of a CRIU image. `body` is the part after the magic
/// numbers.
pub fn entries<'a, M: Message<'a>>(
    body: &'a [u8],
) -> impl Iterator<Item = Result<M, MalformedMessage>> {
    split_body(body).map(|entry| RawMessage::parse(entry?).map(M::from_raw))
}

/// Parses the first entry of a CRIU image. For most types of image, CRIU reads no other.
///
/// # Errors
/// Fails if the entry is missing or malformed.
pub fn first_entry<'a, M: Message<'a>>(body: &'a [u8]) -> Result<M, MalformedMessage> {
    entries(body).next().ok_or(MalformedMessage::Incomplete)?
}

/// Splits the body of a CRIU image into its encoded entries, each of which follows its 32-bit
/// length.
fn split_body(mut body: &[u8]) -> impl Iterator<Item = Result<&[u8], MalformedMessage>> {
    std::iter::from_fn(move || {
        let rest = Some(std::mem::take(&mut body)).filter(|rest| !rest.is_empty())?;
        let parts = rest.split_first_chunk();
        let parts = parts
            .and_then(|(length, rest)| rest.split_at_checked(u32::from_le_bytes(*length) as usize));
        let Some((entry, rest)) = parts else { return Some(Err(MalformedMessage::Corrupt)) };
        body = rest;
        Some(Ok(entry))
    })
}

/// Encodes entries as the body of a CRIU image, the part after the magic numbers.
#[must_use]
pub fn encode_body<'a>(entries: &[impl Message<'a>]) -> Vec<u8> {
    let mut body = Vec::new();
    for entry in entries {
        let entry = entry.encode();
        body.extend(u32::try_from(entry.len()).unwrap_or(u32::MAX).to_le_bytes());
        body.extend(entry);
    }
    body
}

/// Advances past the first field of an encoded message. Returns the field's number, and its bytes
/// if it is length-delimited. Returns `None` if the message is corrupt.
pub fn skip_field<'a>(rest: &mut &'a [u8]) -> Option<(u32, Option<&'a [u8]>)> {
    let (field, wire) = decode_key(rest).ok()?;
    let length = match wire {
        WireType::Varint => return decode_varint(rest).ok().map(|_| (field, None)),
        WireType::LengthDelimited => usize::try_from(decode_varint(rest).ok()?).ok()?,
        WireType::SixtyFourBit => 8,
        WireType::ThirtyTwoBit => 4,
        WireType::StartGroup | WireType::EndGroup => return None,
    };

    let bytes = rest.split_off(..length)?;
    Some((field, (wire == WireType::LengthDelimited).then_some(bytes)))
}

impl<'a> RawMessage<'a> {
    /// Splits an encoded message into its fields, without parsing nested messages.
    ///
    /// # Errors
    /// Returns `MalformedMessage::Corrupt` if the message is truncated or invalid, has too many
    /// fields, or has a fixed-width field or a group.
    pub fn parse(mut rest: &'a [u8]) -> Result<Self, MalformedMessage> {
        let mut fields = Vec::new();
        while !rest.is_empty() && fields.len() < FIELDS_MAX {
            fields.push(take_field(&mut rest).ok_or(MalformedMessage::Corrupt)?);
        }
        if rest.is_empty() { Ok(Self(fields)) } else { Err(MalformedMessage::Corrupt) }
    }

    /// Returns the value of a required protobuf field.
    ///
    /// # Errors
    /// Fails if the field is duplicated or not a `T`, or is missing and `T` has no default.
    pub fn required<'m, T: FieldType<'m, 'a>>(&'m self, field: u32) -> Result<T, MalformedMessage> {
        self.only(field)?.map_or(T::DEFAULT, T::from_value).ok_or(MalformedMessage::Field(field))
    }

    /// Returns the value of an optional protobuf field.
    ///
    /// # Errors
    /// Fails if the field is duplicated or not a `T`.
    pub fn optional<'m, T: FieldType<'m, 'a>>(
        &'m self,
        field: u32,
    ) -> Result<Option<T>, MalformedMessage> {
        let Some(value) = self.only(field)? else { return Ok(None) };
        T::from_value(value).map(Some).ok_or(MalformedMessage::Field(field))
    }

    /// Returns the values of a repeated protobuf field. Packed numbers are an error.
    pub fn repeated<'m, T: FieldType<'m, 'a>>(
        &'m self,
        field: u32,
    ) -> impl Iterator<Item = Result<T, MalformedMessage>> {
        self.values(field)
            .map(move |value| T::from_value(value).ok_or(MalformedMessage::Field(field)))
    }

    /// Replaces all values of a protobuf field.
    pub fn set<'m, T: FieldType<'m, 'a>>(&mut self, field: u32, all: impl IntoIterator<Item = T>) {
        self.0.retain(|(number, _)| *number != field);
        self.0.extend(all.into_iter().map(|value| (field, value.to_value())));
    }

    /// Applies `edit` to each nested message in a protobuf field.
    ///
    /// # Errors
    /// Fails if a value is not a message, or `edit` fails.
    pub fn edit_each<M: Message<'a>>(
        &mut self,
        field: u32,
        mut edit: impl FnMut(&mut M) -> Result<(), MalformedMessage>,
    ) -> Result<(), MalformedMessage> {
        for (number, value) in &mut self.0 {
            if *number == field {
                let mut nested = M::from_value(value).ok_or(MalformedMessage::Field(field))?;
                edit(&mut nested)?;
                *value = nested.to_value();
            }
        }

        Ok(())
    }

    fn only(&self, field: u32) -> Result<Option<&Value<'a>>, MalformedMessage> {
        let mut values = self.values(field);
        let first = values.next();
        if values.next().is_none() { Ok(first) } else { Err(MalformedMessage::Field(field)) }
    }

    fn values(&self, field: u32) -> impl Iterator<Item = &Value<'a>> {
        self.0.iter().filter(move |(number, _)| *number == field).map(|(_, value)| value)
    }

    fn into_owned(self) -> RawMessage<'static> {
        let fields = self.0.into_iter().map(|(field, value)| match value {
            Value::Number(number) => (field, Value::Number(number)),
            Value::Bytes(bytes) => (field, Value::Bytes(bytes.into_owned().into())),
        });
        RawMessage(fields.collect())
    }
}

impl<'a> Message<'a> for RawMessage<'a> {
    fn from_raw(raw: Self) -> Self {
        raw
    }

    fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        for (field, value) in &self.0 {
            let (wire, number, bytes) = match value {
                Value::Number(number) => (WireType::Varint, *number, &[][..]),
                Value::Bytes(bytes) => (WireType::LengthDelimited, bytes.len() as u64, &bytes[..]),
            };
            encode_key(*field, wire, &mut out);
            encode_varint(number, &mut out);
            out.extend_from_slice(bytes);
        }
        out
    }
}

impl<'a> FieldType<'_, 'a> for u64 {
    const DEFAULT: Option<Self> = Some(0);

    fn from_value(value: &Value<'a>) -> Option<Self> {
        if let Value::Number(number) = value { Some(*number) } else { None }
    }

    fn to_value(&self) -> Value<'a> {
        Value::Number(*self)
    }
}

impl<'a> FieldType<'_, 'a> for u32 {
    const DEFAULT: Option<Self> = Some(0);

    fn from_value(value: &Value<'a>) -> Option<Self> {
        Self::try_from(u64::from_value(value)?).ok()
    }

    fn to_value(&self) -> Value<'a> {
        Value::Number(u64::from(*self))
    }
}

impl<'m, 'a> FieldType<'m, 'a> for &'m [u8] {
    fn from_value(value: &'m Value<'a>) -> Option<Self> {
        if let Value::Bytes(bytes) = value { Some(bytes) } else { None }
    }

    fn to_value(&self) -> Value<'a> {
        Value::Bytes(self.to_vec().into())
    }
}

impl<'m, 'a> FieldType<'m, 'a> for &'m Path {
    fn from_value(value: &'m Value<'a>) -> Option<Self> {
        // CRIU would see only the part before a NUL byte.
        let text = <&[u8]>::from_value(value).filter(|text| !text.contains(&0))?;
        Some(Path::new(OsStr::from_bytes(text)))
    }

    fn to_value(&self) -> Value<'a> {
        self.as_os_str().as_bytes().to_value()
    }
}

impl<'a, M: Message<'a>> FieldType<'_, 'a> for M {
    fn from_value(value: &Value<'a>) -> Option<Self> {
        let raw = match value {
            Value::Bytes(Cow::Borrowed(bytes)) => RawMessage::parse(bytes).ok()?,
            Value::Bytes(Cow::Owned(bytes)) => RawMessage::parse(bytes).ok()?.into_owned(),
            Value::Number(_) => return None,
        };
        Some(M::from_raw(raw))
    }

    fn to_value(&self) -> Value<'a> {
        Value::Bytes(self.encode().into())
    }
}

fn take_field<'a>(rest: &mut &'a [u8]) -> Option<(u32, Value<'a>)> {
    let (field, wire) = decode_key(rest).ok()?;
    let number = decode_varint(rest).ok()?;
    let value = match wire {
        WireType::Varint => Value::Number(number),
        WireType::LengthDelimited => {
            Value::Bytes(rest.split_off(..usize::try_from(number).ok()?)?.into())
        }
        // No message that image validation reads uses these wire types.
        WireType::SixtyFourBit
        | WireType::ThirtyTwoBit
        | WireType::StartGroup
        | WireType::EndGroup => {
            return None;
        }
    };

    Some((field, value))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn rejects_ambiguous_encodings() {
        let read = |bytes| RawMessage::parse(bytes).unwrap();
        let number = |bytes| read(bytes).required::<u32>(1);
        assert_eq!(number(b"\x08\x07".as_slice()), Ok(7));
        assert!(number(b"\x08\x07\x08\x00").is_err(), "duplicate field");
        assert!(number(b"\x08\x87\x80\x80\x80\x10").is_err(), "integer exceeds 32 bits");
        assert!(read(b"\x08\x07\x08\x00").optional::<u32>(1).is_err(), "duplicate optional field");

        let split = read(b"\x0a\x00\x0a\x00");
        assert!(split.required::<RawMessage<'_>>(1).is_err(), "message split across two fields");
        let packed = read(b"\x0a\x01\x07");
        assert!(packed.repeated::<u32>(1).next().unwrap().is_err(), "packed repeated field");
        assert!(read(b"\x0a\x03/\0a").required::<&Path>(1).is_err(), "NUL byte in path");
    }

    #[test]
    fn only_a_missing_number_has_a_default() {
        let empty = RawMessage::default();
        assert_eq!(empty.required::<u32>(1), Ok(0));
        assert_eq!(empty.required::<&[u8]>(1), Err(MalformedMessage::Field(1)));
        assert_eq!(empty.required::<RawMessage<'_>>(1), Err(MalformedMessage::Field(1)));
    }

    proptest! {
        #[test]
        fn parsed_messages_round_trip(bytes in proptest::collection::vec(0_u8..20, 0..8)) {
            entries::<RawMessage<'_>>(&bytes).for_each(drop);
            if let Ok(message) = RawMessage::parse(&bytes) {
                let written = encode_body(std::slice::from_ref(&message));
                let read: Vec<Result<RawMessage<'_>, _>> = entries(&written).collect();
                prop_assert_eq!(read, [Ok(message)]);
            }
        }
    }
}
