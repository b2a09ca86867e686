//! Measures an encoded message without decoding it. Two bytes on the wire can be a kilobyte in
//! memory.

use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use prost_reflect::MessageDescriptor;

use crate::descriptor;

/// Counts the messages inside an encoded `M`, apart from the entries of maps. Returns `None` if it
/// is malformed.
pub fn nested_messages<M: prost::Name>(bytes: &[u8]) -> Option<usize> {
    count(&descriptor::of::<M>(), bytes)
}

/// No message of the API contains its own type, which bounds the recursion.
fn count(of: &MessageDescriptor, mut bytes: &[u8]) -> Option<usize> {
    let mut total = 0;
    while !bytes.is_empty() {
        let (number, encoding) = decode_key(&mut bytes).ok()?;
        let kind = of.get_field(number).filter(|field| !field.is_map()).map(|field| field.kind());
        match kind.as_ref().and_then(|kind| kind.as_message()) {
            Some(nested) if encoding == WireType::LengthDelimited => {
                let length = usize::try_from(decode_varint(&mut bytes).ok()?).ok()?;
                total += 1 + count(nested, bytes.split_off(..length)?)?;
            }
            _ => skip_field(encoding, number, &mut bytes, DecodeContext::default()).ok()?,
        }
    }

    Some(total)
}

#[cfg(test)]
mod tests {
    use dray_proto::v1::{ApplyRequest, Document, Workload, document};
    use prost::Message;

    use super::*;
    use crate::Object;

    #[test]
    fn counts_messages_but_not_strings() {
        let document = Document { object: Some(document::Object::Workload(Workload::named("a"))) };
        let request = ApplyRequest {
            manifests: "\x12\0".repeat(9),
            documents: vec![document; 2],
            ..Default::default()
        };
        let bytes = request.encode_to_vec();
        assert_eq!(nested_messages::<ApplyRequest>(&bytes), Some(6));
        assert_eq!(nested_messages::<ApplyRequest>(&bytes[..bytes.len() - 1]), None);
    }
}
