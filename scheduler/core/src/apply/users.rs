//! Users' tokens, and the rules that go beyond one user.

use dray_model::object::user::{Role, TOKENS_MAX, Token};
use dray_model::object::{ObjectDefinition, ObjectSpec, StatusEntry, StoredObject, key};

use crate::command::{NewToken, Op};
use crate::outcome::{OpResult, Reply};
use crate::refusal::Refusal;
use crate::state::State;

/// Adds a token to a user. Expired tokens are dropped first, so they don't count toward the limit.
pub(super) fn create_token(state: &mut State, new: &NewToken) -> OpResult {
    let mut user = require(state, &new.user)?;
    let now_ms = state.clock_ms();
    forget_expired(&mut user, now_ms);

    if user.status.len() >= TOKENS_MAX {
        return Err(Refusal::invalid(
            "name",
            format!("the user has {TOKENS_MAX} tokens; delete one first"),
        ));
    }

    let hash = new.hash.clone();
    let description = new.description.clone();
    let token = Token {
        hash,
        description,
        created_ms: now_ms,
        expires_ms: now_ms.saturating_add(new.lifetime_ms),
        renewal_ms: new.renewable.then_some(new.lifetime_ms),
    };
    user.status.insert(new.id.clone(), StatusEntry::Token(token));
    state.info(&user.definition.key(), "TokenCreated", format!("token {} was created", new.id));
    state.put_object(user);

    Ok(Reply::Done)
}

pub(super) fn renew_token(state: &mut State, name: &str, id: &str) -> OpResult {
    let mut user = require(state, name)?;
    forget_expired(&mut user, state.clock_ms());
    let Some(StatusEntry::Token(Token { expires_ms, renewal_ms: Some(renewal_ms), .. })) =
        user.status.get_mut(id)
    else {
        let remedy = format!("an admin can run `clusterctl token create {name} --renewable`");
        return Err(Refusal::invalid("token", format!("isn't renewable; {remedy}")));
    };

    *expires_ms = state.clock_ms().saturating_add(*renewal_ms);
    state.info(&user.definition.key(), "TokenRenewed", format!("token {id} was renewed"));
    state.put_object(user);
    Ok(Reply::Done)
}

/// Revokes a user's token, unless no admin could log in afterwards.
pub(super) fn delete_token(state: &mut State, name: &str, id: &str) -> OpResult {
    let mut user = require(state, name)?;
    user.status
        .remove(id)
        .ok_or_else(|| Refusal::UnknownObject { key: format!("token/{id} of user {name}") })?;

    // `user` is a copy, so the state still has the token.
    let admins: Vec<_> = state
        .objects()
        .values()
        .filter(|object| is_usable_admin(object, state.clock_ms()))
        .collect();
    let was_only_admin = matches!(admins[..], [only] if only.definition == user.definition);
    if was_only_admin && !is_usable_admin(&user, state.clock_ms()) {
        return Err(Refusal::invalid(
            "id",
            format!(
                "is the last credential of any admin; first run `clusterctl token create {name}`"
            ),
        ));
    }

    state.info(&user.definition.key(), "TokenDeleted", format!("token {id} was revoked"));
    state.put_object(user);
    Ok(Reply::Done)
}

fn forget_expired(user: &mut StoredObject, now_ms: u64) {
    user.status.retain(|_, entry| entry.as_token().is_some_and(|token| token.expires_ms > now_ms));
}

fn is_usable_admin(object: &StoredObject, now_ms: u64) -> bool {
    let mut tokens = object.status.values().filter_map(StatusEntry::as_token);
    object.definition.spec.as_user().is_some_and(|user| {
        user.grants(Role::Admin, None)
            && (user.allow_certificate || tokens.any(|token| token.expires_ms > now_ms))
    })
}

fn require(state: &State, name: &str) -> Result<StoredObject, Refusal> {
    state
        .user_named(name)
        .cloned()
        .ok_or_else(|| Refusal::UnknownObject { key: key(ObjectSpec::USER, name) })
}

/// Refuses to replace `old` with `new`, or to delete it, if that leaves no admin.
pub(super) fn check_admin_remains(
    state: &State,
    old: &ObjectDefinition,
    new: Option<&ObjectDefinition>,
) -> Result<(), Refusal> {
    if !is_admin(old) || new.is_some_and(is_admin) {
        return Ok(());
    }

    let mut definitions = state.objects().values().map(|object| &object.definition);
    if definitions.any(|other| other != old && is_admin(other)) {
        return Ok(());
    }

    Err(Refusal::LastAdmin { name: old.name.clone() })
}

fn is_admin(object: &ObjectDefinition) -> bool {
    object.spec.as_user().is_some_and(|user| user.grants(Role::Admin, None))
}

/// Removes the roles in a deleted namespace, so that they don't apply to a later one of the same
/// name.
pub(super) fn unbind(state: &mut State, namespace: &str) {
    for mut object in state.objects().clone().into_iter().map(|(_, object)| object) {
        if let ObjectSpec::User(user) = &mut object.definition.spec
            && user.roles.extract_if(.., |one| one.namespace.as_deref() == Some(namespace)).count()
                > 0
        {
            state.info(
                &object.definition.key(),
                "Updated",
                format!("namespace {namespace} was deleted"),
            );
            state.put_object(object);
        }
    }
}

/// Whether an operation changes nothing but a user.
pub(super) fn is_about_user(op: &Op) -> bool {
    matches!(op, Op::CreateToken(_) | Op::RenewToken { .. } | Op::DeleteToken { .. })
        || matches!(op, Op::PutObject(object) if object.spec.as_user().is_some())
        || matches!(op, Op::DeleteObject { key } if key.split('/').next() == Some(ObjectSpec::USER))
}

#[cfg(test)]
mod tests {
    use dray_model::object::user::UserSpec;

    use super::*;
    use crate::testing::{cluster, run};

    fn put(name: &str, spec: ObjectSpec) -> Op {
        Op::PutObject(
            ObjectDefinition { name: name.into(), labels: Default::default(), spec }.into(),
        )
    }

    fn user(name: &str, roles: &[&str]) -> Op {
        let roles = roles.iter().map(|role| role.parse().unwrap()).collect();
        put(name, ObjectSpec::User(UserSpec { roles, allow_certificate: false }))
    }

    #[test]
    fn last_admin_is_neither_deleted_nor_demoted() {
        let mut state = cluster(1);
        let delete = |name| Op::DeleteObject { key: key(ObjectSpec::USER, name) };
        run(&mut state, user("ann", &["operator"])).unwrap();
        for op in [delete("admin"), user("admin", &["operator"])] {
            assert_eq!(run(&mut state, op), Err(Refusal::LastAdmin { name: "admin".into() }));
        }

        run(&mut state, user("ann", &["admin"])).unwrap();
        run(&mut state, delete("admin")).unwrap();
        assert_eq!(run(&mut state, delete("ann")), Err(Refusal::LastAdmin { name: "ann".into() }));
    }

    #[test]
    fn role_lasts_only_as_long_as_its_namespace() {
        let mut state = cluster(1);
        let ann = || user("ann", &["operator:shop", "viewer"]);
        assert_eq!(run(&mut state, ann()), Err(Refusal::UnknownNamespace { name: "shop".into() }));

        let steps = vec![ann(), put("shop", ObjectSpec::Namespace(Default::default()))];
        run(&mut state, Op::Transaction { steps }).unwrap();
        run(&mut state, Op::DeleteObject { key: "namespace/shop".into() }).unwrap();
        let roles = &state.user_named("ann").unwrap().definition.spec.as_user().unwrap().roles;
        assert_eq!(*roles, ["viewer".parse().unwrap()]);
    }

    #[test]
    fn only_unexpired_tokens_count_against_the_limit() {
        let mut state = cluster(1);
        let mut create = |id: usize, lifetime_ms| {
            let user = "admin".into();
            let hash = String::new();
            let description = String::new();
            run(
                &mut state,
                Op::CreateToken(NewToken {
                    user,
                    id: id.to_string(),
                    hash,
                    description,
                    lifetime_ms,
                    renewable: false,
                }),
            )
        };
        for id in 0..2 * TOKENS_MAX {
            create(id, 0).unwrap();
        }

        for id in 0..TOKENS_MAX {
            create(id, u64::MAX).unwrap();
        }

        assert!(create(TOKENS_MAX, 1).is_err());
    }
}
