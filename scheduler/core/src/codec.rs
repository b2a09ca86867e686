//! How commands, answers and the state become bytes: one version byte, then
//! JSON. The only place that knows.

use crate::command::{Command, Op};
use crate::hash::digest;
use crate::outcome::Reply;
use crate::refusal::Refusal;
use crate::state::{State, Tables};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The version of the encoding. Grows with every change of the shape of what
/// is encoded. A field that isn't written while it says nothing, and may be
/// missing, is no such change.
pub const VERSION: u8 = 3;

/// Bytes that aren't what they should be.
#[derive(Debug, thiserror::Error)]
pub enum DecodeError {
    /// Nothing there.
    #[error("decode {what}: empty")]
    Empty {
        /// What was expected.
        what: &'static str,
    },
    /// Written by another version of this program.
    #[error("decode {what}: version {version} is not known; this program knows {VERSION}")]
    Version {
        /// What was expected.
        what: &'static str,
        /// The version that was found.
        version: u8,
    },
    /// Not of the right shape.
    #[error("decode {what}")]
    Shape {
        /// What was expected.
        what: &'static str,
        /// Where and why.
        #[source]
        cause: serde_json::Error,
    },
}

/// A value that can't be written. Only a defect in this program causes it.
#[derive(Debug, thiserror::Error)]
#[error("encode {what}")]
pub struct EncodeError {
    what: &'static str,
    #[source]
    cause: serde_json::Error,
}

/// A command as a log entry's bytes. They have been read back: an entry that can't be read stops every scheduler, each time that it
/// starts.
///
/// # Errors
/// A value has no representation; a defect.
pub fn encode_command(command: &Command) -> Result<Vec<u8>, EncodeError> {
    let what = "a command";
    let bytes = encode(what, command)?;
    match decode_command(&bytes) {
        Err(DecodeError::Shape { cause, .. }) => Err(EncodeError { what, cause }),
        Ok(_) | Err(DecodeError::Empty { .. } | DecodeError::Version { .. }) => Ok(bytes),
    }
}

/// A command from a log entry's bytes.
///
/// # Errors
/// The bytes aren't a command of a known version.
pub fn decode_command(bytes: &[u8]) -> Result<Command, DecodeError> {
    decode("a command", bytes)
}

/// An answer for the scheduler that forwarded the command.
///
/// # Errors
/// A value has no representation; a defect.
pub fn encode_result(result: &Result<Reply, Refusal>) -> Result<Vec<u8>, EncodeError> {
    encode("an outcome", result)
}

/// An answer from the leader.
///
/// # Errors
/// The bytes aren't an answer of a known version.
pub fn decode_result(bytes: &[u8]) -> Result<Result<Reply, Refusal>, DecodeError> {
    decode("an outcome", bytes)
}

/// The whole replicated state: a snapshot.
///
/// # Errors
/// A value has no representation; a defect.
pub fn encode_state(state: &State) -> Result<Vec<u8>, EncodeError> {
    encode_tables(state.tables())
}

pub(crate) fn encode_tables(tables: &Tables) -> Result<Vec<u8>, EncodeError> {
    encode("the state", tables)
}

/// The state from a snapshot.
///
/// # Errors
/// The bytes aren't a state of a known version.
pub fn decode_state(bytes: &[u8]) -> Result<State, DecodeError> {
    decode::<Tables>("the state", bytes).map(State::from_tables)
}

/// Replicas compare a [`fingerprint`] only with one of the same release: another release may write the same state differently.
pub const RELEASE: &str = env!("CARGO_PKG_VERSION");

/// A number that is equal for states by which the same is decided; the words for people in them may differ.
///
/// # Errors
/// A value has no representation; a defect.
pub fn fingerprint(state: &State) -> Result<u64, EncodeError> {
    fingerprint_of(state.tables().clone())
}

pub(crate) fn fingerprint_of(tables: Tables) -> Result<u64, EncodeError> {
    encode("the state", &tables.without_words()).map(|bytes| digest(&bytes))
}

/// The digest of an operation's encoding: tells two requests apart that came
/// with the same id.
pub(crate) fn digest_of(op: &Op) -> u64 {
    encode("an operation", op).map(|bytes| digest(&bytes)).unwrap_or_default()
}

fn encode<T: Serialize>(what: &'static str, value: &T) -> Result<Vec<u8>, EncodeError> {
    let mut bytes = vec![VERSION];
    serde_json::to_writer(&mut bytes, value).map_err(|cause| EncodeError { what, cause })?;
    Ok(bytes)
}

fn decode<T: DeserializeOwned>(what: &'static str, bytes: &[u8]) -> Result<T, DecodeError> {
    match bytes.split_first() {
        None => Err(DecodeError::Empty { what }),
        Some((&VERSION, json)) => {
            serde_json::from_slice(json).map_err(|cause| DecodeError::Shape { what, cause })
        }
        Some((&version, _)) => Err(DecodeError::Version { what, version }),
    }
}
