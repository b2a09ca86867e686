//! Admits, approves and revokes machines, and rotates the cluster key. See [`crate::trust`].
//!
//! A node's *enrollment* binds its name to a key, and records the labels, addresses and capacity
//! that the node is allowed to have. Its *claims* are the ones that its agent reports.

use dray_model::NodeName;
use dray_model::secret::SealedValue;
use imbl::OrdMap;

use super::daemons;
use crate::outcome::{OpResult, Reply};
use crate::refusal::Refusal;
use crate::state::State;
use crate::trust::{
    CERTIFICATE_LIFETIME_MAX_MS, Claims, Enrollment, JOIN_TOKENS_MAX, JoinToken, JoinTokenKind,
    Joined, Rotation, TrustChange, TrustError,
};

pub(super) fn change(state: &mut State, change: &TrustChange) -> OpResult {
    match change {
        TrustChange::CreateToken { id, token } => create_token(state, id, token)?,
        TrustChange::DeleteToken { id } => delete_token(state, id)?,
        TrustChange::Join { token, node, key } => join(state, token, node, key)?,
        TrustChange::Claim { node, key, claims } => claim(state, node, key, claims)?,
        TrustChange::Approve { node, claims } => approve(state, node, claims.as_deref())?,
        TrustChange::Revoke { node } => revoke(state, node)?,
        TrustChange::StartRotation { key } => start_rotation(state, key),
        TrustChange::FinishRotation { number } => finish_rotation(state, *number),
        TrustChange::Reencrypt { secret, key_number, ciphertexts } => {
            state.reencrypt_secret(secret, *key_number, ciphertexts);
        }
    }

    Ok(Reply::Done)
}

/// Records that a node was deleted: its certificate is no longer renewed unless it returns in time.
pub(super) fn mark_deleted(state: &mut State, node: &NodeName) {
    prune(state);
    let now_ms = state.clock_ms();
    if let Some(enrollment) = state.trust_mut().nodes.get_mut(node) {
        enrollment.idle_since_ms = Some(now_ms);
    }
}

fn create_token(state: &mut State, id: &str, token: &JoinToken) -> Result<(), TrustError> {
    if state.trust().tokens.values().filter(|one| one.expires_ms > state.clock_ms()).count()
        >= JOIN_TOKENS_MAX
    {
        return Err(TrustError::TooManyTokens);
    }

    prune(state);
    state.trust_mut().tokens.insert(id.into(), token.clone());
    state.info(&format!("jointoken/{id}"), "Created", format!("kind: {:?}", token.kind));

    Ok(())
}

fn delete_token(state: &mut State, id: &str) -> Result<(), Refusal> {
    let key = format!("jointoken/{id}");
    state
        .trust_mut()
        .tokens
        .remove(id)
        .ok_or_else(|| Refusal::UnknownObject { key: key.clone() })?;
    state.info(&key, "Deleted", "the token was revoked");
    Ok(())
}

/// Lets a machine with the key `key` join as `node`, with the join token `token_id`. Uses the token
/// up, unless it is reusable.
fn join(state: &mut State, token_id: &str, node: &NodeName, key: &str) -> Result<(), TrustError> {
    let token =
        state.trust().tokens.get(token_id).filter(|token| token.expires_ms > state.clock_ms());
    let mut token = token.ok_or(TrustError::UnknownToken)?.clone();
    check_not_revoked(state, node, key)?;

    if let Some(used_by) = &token.used_by {
        // A machine may repeat the request with which it has used the token up.
        if is_repeated_join(state, used_by, node, key) {
            return Ok(());
        }
        return Err(TrustError::TokenUsed { node: used_by.node.clone() });
    }
    if let Some(allowed_name) = &token.node
        && allowed_name != node
    {
        return Err(TrustError::OtherName { node: allowed_name.clone() });
    }

    if !state.trust().is_enrolled(node, key) {
        enroll(state, &token, node, key)?;
    }

    state.info(node, "Joined", format!("joined with token {token_id}"));
    if token.kind != JoinTokenKind::Reusable {
        let scheduler_id = if token.kind == JoinTokenKind::Scheduler {
            Some(next_scheduler_id(state))
        } else {
            None
        };
        token.used_by = Some(Joined { node: node.clone(), key: key.into(), scheduler_id });
        state.trust_mut().tokens.insert(token_id.into(), token);
    }

    Ok(())
}

/// Whether the machine that has used up a token is only repeating its request. A scheduler that has
/// been removed since may not, because it must not get a later cluster key.
fn is_repeated_join(state: &State, used_by: &Joined, node: &NodeName, key: &str) -> bool {
    let is_same_machine = used_by.node == *node && used_by.key == key;
    let still_has_name =
        state.trust().nodes.get(node).is_some_and(|enrollment| enrollment.key == key);
    let is_removed = used_by.scheduler_id.is_some_and(|id| state.members().removed().contains(&id));

    is_same_machine && still_has_name && !is_removed
}

/// Records `key` as the key of `node`, and revokes the key that the node had before.
///
/// Whoever takes a node's name gets its tasks and their secrets. So a name that is taken requires a
/// token that was created for this name, and the name of a working node is refused even then.
fn enroll(
    state: &mut State,
    token: &JoinToken,
    node: &NodeName,
    key: &str,
) -> Result<(), TrustError> {
    let node_exists = state.node(node).is_some();
    let is_taken = match state.trust().nodes.get(node) {
        None => node_exists,
        Some(holder) if holder.key == key => false,
        Some(holder) => {
            // An enrollment is idle before its machine first connects, and once its node is
            // deleted.
            let is_working = holder.idle_since_ms.is_none() && state.is_ready(node);
            if is_working {
                return Err(TrustError::NameInUse { node: node.clone() });
            }
            // A machine that has joined keeps its name even before it connects and gets a node. It
            // has no claims until then.
            let has_yet_to_connect = holder.claims.is_none();
            node_exists || has_yet_to_connect
        }
    };
    // If the token has a name, `join` has already checked that it is this one.
    if is_taken && token.node.is_none() {
        return Err(TrustError::NameKnown { node: node.clone() });
    }

    let labels = token.labels.clone();
    let idle_since_ms = Some(state.clock_ms());
    let new = Enrollment { key: key.into(), labels, machine: None, claims: None, idle_since_ms };
    let old = state.trust_mut().nodes.insert(node.clone(), new);
    if let Some(old) = old
        && old.key != key
    {
        revoke_key(state, node, old.key);
    }

    Ok(())
}

fn next_scheduler_id(state: &mut State) -> u64 {
    let id = state.members().unused_id().max(state.trust().last_scheduler_id.saturating_add(1));
    state.trust_mut().last_scheduler_id = id;
    id
}

/// Records the labels, addresses and capacity that a connecting node claims to have. Its first
/// claims are allowed. Later ones that go beyond them cause a warning, and need a user's approval.
///
/// `key` may not be enrolled, although the cluster's CA has certified it: somebody who has the
/// cluster key made the certificate, or the node joined after the backup that the cluster was
/// restored from. Such a key is enrolled here, and its first claims are allowed too.
fn claim(state: &mut State, node: &NodeName, key: &str, claims: &Claims) -> Result<(), TrustError> {
    check_not_revoked(state, node, key)?;
    let old = state.trust().nodes.get(node).cloned();
    if old.as_ref().is_some_and(|old| old.key != key) {
        state.warn(
            node,
            "KeyChanged",
            "node connected with a new key, which the cluster's CA has certified",
        );
    }

    // What was allowed for another key doesn't carry over. A node that has just joined has its
    // token's labels but no `machine` (addresses and capacity), so it gets the one that it claims.
    let enrollment = old.filter(|old| old.key == key);
    let unapproved_before = enrollment.as_ref().and_then(Enrollment::unapproved);
    let (allowed_labels, allowed_machine) = match enrollment {
        Some(old) => (old.labels, old.machine.unwrap_or_else(|| claims.machine.clone())),
        None => (claims.labels.clone(), claims.machine.clone()),
    };

    let new = Enrollment {
        key: key.into(),
        labels: allowed_labels,
        machine: Some(allowed_machine),
        claims: Some(claims.clone()),
        idle_since_ms: None,
    };

    // Warn once, not each time that the node connects with the same claims.
    if let Some(unapproved) = new.unapproved()
        && unapproved_before.as_ref() != Some(&unapproved)
    {
        let error = TrustError::NotApproved { node: node.clone(), claims: unapproved.text };
        state.warn(node, "NotApproved", error.to_string());
    }

    state.trust_mut().nodes.insert(node.clone(), new);
    Ok(())
}

fn check_not_revoked(state: &State, node: &NodeName, key: &str) -> Result<(), TrustError> {
    if state.trust().revoked.contains_key(key) {
        Err(TrustError::Revoked { node: node.clone() })
    } else {
        Ok(())
    }
}

/// Allows what a node claims. `claims` is what the user has reviewed, so the approval is refused if
/// the node has claimed something else since.
fn approve(state: &mut State, name: &NodeName, claims: Option<&Claims>) -> Result<(), Refusal> {
    let old = require(state, name)?.clone();
    if old.claims.as_ref() != claims {
        return Err(TrustError::ClaimsChanged { node: name.clone() }.into());
    }

    // There is nothing to do if all claims are allowed already.
    let (Some(claims), Some(unapproved)) = (claims, old.unapproved()) else { return Ok(()) };

    let Claims { labels, machine } = claims.clone();
    state
        .trust_mut()
        .nodes
        .insert(name.clone(), Enrollment { labels, machine: Some(machine), ..old });

    // Give the node its claimed labels and capacity at once. That overwrites the users' label
    // changes, so apply those again. The new labels may change which daemons run on the node.
    if let Some(mut node) = state.node(name).cloned() {
        claims.clone().write_to(&mut node.info);
        node.relabel();
        state.put_node(node);
        daemons::reassign_slots(state);
    }

    state.info(name, "Approved", unapproved.text);
    Ok(())
}

fn revoke(state: &mut State, node: &NodeName) -> Result<(), Refusal> {
    let key = require(state, node)?.key.clone();
    state.trust_mut().nodes.remove(node);
    revoke_key(state, node, key);
    Ok(())
}

fn revoke_key(state: &mut State, node: &NodeName, key: String) {
    prune(state);
    let now_ms = state.clock_ms();
    state.warn(node, "Revoked", format!("key {key:.12} was revoked"));
    state.trust_mut().revoked.insert(key, now_ms);
}

fn require<'s>(state: &'s State, node: &NodeName) -> Result<&'s Enrollment, Refusal> {
    state.trust().nodes.get(node).ok_or_else(|| match state.node(node) {
        Some(_) => TrustError::Revoked { node: node.clone() }.into(),
        None => Refusal::UnknownNode { node: node.clone() },
    })
}

fn start_rotation(state: &mut State, key: &SealedValue) {
    let number = state.trust().key_number();
    let since_ms = state.clock_ms();
    if state.trust().rotation.is_none() && key.key_number == number {
        // A thief of the old key may have created some.
        state.trust_mut().tokens.clear();
        state.trust_mut().rotation = Some(Rotation { key: key.clone(), since_ms });
        state.info(&"cluster".to_owned(), "RotatingKey", format!("replacing cluster key {number}"));
    }
}

fn finish_rotation(state: &mut State, number: u32) {
    if number > state.trust().key_number() {
        let trust = state.trust_mut();
        trust.rotations = number - 1;
        trust.rotation = None;
        state.info(
            &"cluster".to_owned(),
            "KeyRotated",
            format!("cluster key {number} is in use; earlier CAs aren't trusted"),
        );
    }
}

/// Forgets expired tokens, and the keys whose certificates have all expired.
fn prune(state: &mut State) {
    let now_ms = state.clock_ms();
    // Nodes hear the time up to a third of a lifetime late.
    let is_recent = |ms: u64| now_ms.saturating_sub(ms) <= 2 * CERTIFICATE_LIFETIME_MAX_MS;
    let trust = state.trust_mut();
    retain(&mut trust.tokens, |token| token.expires_ms > now_ms);
    retain(&mut trust.revoked, |ms| is_recent(*ms));
    retain(&mut trust.nodes, |node| node.idle_since_ms.is_none_or(is_recent));
}

fn retain<K: Ord + Clone, V: Clone>(map: &mut OrdMap<K, V>, keep: impl Fn(&V) -> bool) {
    for (key, _) in map.clone().iter().filter(|(_, value)| !keep(value)) {
        map.remove(key);
    }
}

#[cfg(test)]
mod tests;
