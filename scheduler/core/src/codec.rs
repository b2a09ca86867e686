//! Encodes Raft commands, their results and the replicated state as one version byte followed by
//! JSON. The state's JSON is compressed, because every scheduler keeps its last snapshot in memory.
//! No other module depends on the format.
//!
//! An unknown key is an error. A scheduler that dropped it would diverge from those that know it.

use std::io::{self, BufWriter};

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::command::Command;
use crate::hash::digest_of;
use crate::outcome::OpResult;
use crate::state::{State, StateTables};

/// The encoding version of Raft log entries and snapshots. It is the same in all 1.x releases,
/// where a new field needs a new cluster version instead.
pub const VERSION: u8 = 9;

/// zstd's fastest regular level. The state's JSON is so repetitive that this is enough.
const COMPRESSION_LEVEL: i32 = 1;
const STATE: &str = "the replicated state";

/// An error decoding a Raft command, its result or a Raft snapshot. In each variant, `what` names
/// the expected value.
#[derive(Debug, thiserror::Error)]
pub enum DecodeError {
    #[error("failed to decode {what}: input is empty")]
    Empty { what: &'static str },
    /// The data was written with a different encoding version.
    #[error(
        "failed to decode {what}: unsupported encoding version {version} (expected {VERSION}); run \
         the release that wrote it"
    )]
    Version { what: &'static str, version: u8 },
    /// The JSON is malformed or doesn't match the expected type.
    #[error("failed to decode {what}")]
    Shape {
        what: &'static str,
        #[source]
        cause: serde_json::Error,
    },
}

/// An error serializing a Raft command, its result or the replicated state. Always indicates a bug.
#[derive(Debug, thiserror::Error)]
#[error("failed to encode {what}")]
pub struct EncodeError {
    what: &'static str,
    #[source]
    cause: serde_json::Error,
}

/// Encodes a command as a Raft log entry, and verifies that it decodes again. An undecodable entry
/// would stop every scheduler on every start.
///
/// # Errors
/// Fails if the command can't be written as JSON or read back, which indicates a bug.
pub fn encode_command(command: &Command) -> Result<Vec<u8>, EncodeError> {
    let what = "a command";
    let bytes = encode(what, command)?;
    match decode_command(&bytes) {
        Err(DecodeError::Shape { cause, .. }) => Err(EncodeError { what, cause }),
        Ok(_) | Err(DecodeError::Empty { .. } | DecodeError::Version { .. }) => Ok(bytes),
    }
}

/// Encodes a command for the leader, which refuses one that it can't decode.
///
/// # Errors
/// Fails if the command can't be written as JSON, which indicates a bug.
pub fn encode_forwarded(command: &Command) -> Result<Vec<u8>, EncodeError> {
    encode("a command", command)
}

/// Decodes a command from a Raft log entry.
///
/// # Errors
/// Fails if `bytes` is empty, has another [`VERSION`], or isn't the JSON of a command.
pub fn decode_command(bytes: &[u8]) -> Result<Command, DecodeError> {
    decode("a command", bytes)
}

/// Encodes a command's result for the scheduler that forwarded the command.
///
/// # Errors
/// Fails if the result can't be written as JSON, which indicates a bug.
pub fn encode_result(result: &OpResult) -> Result<Vec<u8>, EncodeError> {
    encode("a command's result", result)
}

/// Decodes a command's result as received from the leader.
///
/// # Errors
/// Fails if `bytes` is empty, has another [`VERSION`], or isn't the JSON of a result.
pub fn decode_result(bytes: &[u8]) -> Result<OpResult, DecodeError> {
    decode("a command's result", bytes)
}

/// Encodes the whole replicated state as a Raft snapshot.
///
/// # Errors
/// Fails if the state can't be written as JSON or compressed, which indicates a bug.
pub fn encode_state(state: &State) -> Result<Vec<u8>, EncodeError> {
    encode_tables(state.tables())
}

pub(crate) fn encode_tables(tables: &StateTables) -> Result<Vec<u8>, EncodeError> {
    compress(tables)
        .map_err(|cause| EncodeError { what: STATE, cause: serde_json::Error::io(cause) })
}

fn compress(tables: &StateTables) -> io::Result<Vec<u8>> {
    let mut json = BufWriter::new(zstd::Encoder::new(vec![VERSION], COMPRESSION_LEVEL)?);
    serde_json::to_writer(&mut json, tables)?;
    json.into_inner()?.finish()
}

/// Decodes the replicated state from a Raft snapshot.
///
/// # Errors
/// Fails if `bytes` is empty, has another [`VERSION`], or isn't the compressed JSON of a state.
pub fn decode_state(bytes: &[u8]) -> Result<State, DecodeError> {
    let json = zstd::decode_all(strip_version(STATE, bytes)?)
        .map_err(|cause| DecodeError::Shape { what: STATE, cause: serde_json::Error::io(cause) })?;
    parse(STATE, &json).map(State::from_tables)
}

/// This binary's release version. Hashes of the replicated state ([`fingerprint`]) are comparable
/// only within one release, because another may encode the same state differently.
pub const RELEASE: &str = env!("CARGO_PKG_VERSION");

/// A hash of the parts of the replicated state that affect decisions, used to detect diverged
/// schedulers. Human-readable messages are excluded.
pub(crate) fn fingerprint(tables: StateTables) -> u64 {
    digest_of(&tables.without_messages())
}

fn encode<T: Serialize>(what: &'static str, value: &T) -> Result<Vec<u8>, EncodeError> {
    let mut bytes = vec![VERSION];
    serde_json::to_writer(&mut bytes, value).map_err(|cause| EncodeError { what, cause })?;
    Ok(bytes)
}

fn decode<T: DeserializeOwned>(what: &'static str, bytes: &[u8]) -> Result<T, DecodeError> {
    parse(what, strip_version(what, bytes)?)
}

fn strip_version<'a>(what: &'static str, bytes: &'a [u8]) -> Result<&'a [u8], DecodeError> {
    match bytes.split_first() {
        None => Err(DecodeError::Empty { what }),
        Some((&VERSION, rest)) => Ok(rest),
        Some((&version, _)) => Err(DecodeError::Version { what, version }),
    }
}

fn parse<T: DeserializeOwned>(what: &'static str, json: &[u8]) -> Result<T, DecodeError> {
    dray_model::stored::from_slice(json).map_err(|cause| DecodeError::Shape { what, cause })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::Op;
    use crate::testing::cluster;

    fn with_unknown_key(value: &impl Serialize) -> Vec<u8> {
        let mut json = serde_json::to_value(value).unwrap();
        json["novelty"] = true.into();
        serde_json::to_vec(&json).unwrap()
    }

    #[test]
    fn unknown_key_is_refused() {
        let command = with_unknown_key(&Command::new(1, Op::TakeSnapshot));
        let state = with_unknown_key(cluster(1).tables());
        let state = zstd::encode_all(state.as_slice(), COMPRESSION_LEVEL).unwrap();

        for error in [
            decode_command(&[vec![VERSION], command].concat()).unwrap_err(),
            decode_state(&[vec![VERSION], state].concat()).unwrap_err(),
        ] {
            assert!(format!("{error:?}").contains("unknown key novelty"), "{error:?}");
        }
    }
}
