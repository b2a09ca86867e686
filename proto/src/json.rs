//! How daemons send model values to each other: as the JSON that the Raft log and the agent's files
//! use too, inside a protobuf `bytes` field.
//!
//! If that field is a message's only one, the generated clients and servers take the Rust type
//! itself (`JSON_MESSAGES` in `build/main.rs`). Such a message is validated while it is decoded, so
//! no receiver can omit that.

#[cfg(test)]
mod tests;
mod validate;

use bytes::Bytes;
use dray_model::endpoints::{EndpointSubscription, EndpointUpdate};
use dray_model::secret::SecretRef;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tonic::Status;
use tonic::codec::EncodeBuf;
pub use validate::check_image_name;

use crate::convert::ValidationError;
use crate::messages::{
    AgentMessage, NodeUsageReport, SchedulerMessage, StoredCheckpoint, TransferProgress,
};
use crate::rpc::{Payload, read_protobuf, write_protobuf};

/// Encodes a model value for a `bytes` field.
pub fn to_json(value: &impl Serialize) -> Bytes {
    // All keys of the model's maps are strings or numbers, so this can't fail.
    serde_json::to_vec(value).unwrap_or_default().into()
}

/// Decodes a field that [`to_json`] has encoded.
///
/// # Errors
/// Returns a violation that names `field`.
pub fn from_json<T: DeserializeOwned>(json: &[u8], field: &str) -> Result<T, ValidationError> {
    serde_json::from_slice(json).map_err(|error| ValidationError::field(field, error.to_string()))
}

/// Implements [`Payload`] for a type that is sent as `message { bytes json = 1; }`, which is how
/// prost encodes [`Bytes`]. The function checks what the type alone doesn't guarantee.
macro_rules! json_payload {
    ($message:ty) => {
        json_payload!($message, |_| Ok(()));
    };
    ($message:ty, $validate:expr) => {
        impl Payload for $message {
            fn write(&self, buffer: &mut EncodeBuf<'_>) {
                write_protobuf(&to_json(self), buffer);
            }

            fn read(bytes: Bytes) -> Result<Self, Status> {
                read(bytes, $validate)
            }
        }
    };
}

json_payload!(AgentMessage, validate::agent_message);
json_payload!(SchedulerMessage, validate::scheduler_message);
json_payload!(StoredCheckpoint, validate::stored_checkpoint);
json_payload!(EndpointSubscription);
json_payload!(EndpointUpdate);
json_payload!(NodeUsageReport);
json_payload!(SecretRef);
json_payload!(TransferProgress);

fn read<M: DeserializeOwned>(
    bytes: Bytes,
    validate: fn(&mut M) -> Result<(), ValidationError>,
) -> Result<M, Status> {
    let json: Bytes = read_protobuf(bytes)?;
    let mut message = from_json(&json, "json")?;
    validate(&mut message)?;
    Ok(message)
}
