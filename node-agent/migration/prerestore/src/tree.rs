//! The process tree: which processes and threads exist, and in which sessions.
//!
//! The target rebuilds the tree with forks. The functions here make no system calls themselves:
//! they append them to a [`Script`], which the new processes run later. Each call is made by the
//! script's *current thread*, which `switch_to` selects.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::container::Process;
use crate::script::{Nested, Script, Step, call};
use crate::{INIT, Id};

const THREAD_FLAGS: i32 = libc::CLONE_VM
    | libc::CLONE_FS
    | libc::CLONE_FILES
    | libc::CLONE_SIGHAND
    | libc::CLONE_THREAD
    | libc::CLONE_SYSVSEM;

/// A process's place in the tree. Only its threads can change once it exists.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Node {
    pub(crate) parent: Id,
    pub(crate) parent_thread: Id,
    pub(crate) session: Id,
    /// All but the main thread.
    pub(crate) threads: BTreeSet<Id>,
}

pub(crate) type Tree<'a> = BTreeMap<Id, &'a Node>;

/// Who creates a process, and so gives it its session.
#[derive(Clone, Copy)]
pub(crate) enum Origin {
    Parent,
    /// A daemon has forked twice, and its session has no other member yet. A short-lived leader
    /// stands in.
    FormerLeader,
    Sibling(Id),
}

impl Origin {
    /// `existing` are the processes that the copy has so far.
    pub(crate) fn of(id: Id, node: &Node, existing: &Tree<'_>) -> Self {
        if node.session == id || node.inherits_session(existing) {
            return Self::Parent;
        }
        let sibling = existing.iter().find(|(_, other)| other.has_same_parent_and_session(node));
        sibling.map_or(Self::FormerLeader, |(id, _)| Self::Sibling(*id))
    }

    /// Returns the process whose memory the new one starts with.
    pub(crate) fn template(self, node: &Node) -> Id {
        match self {
            Self::Parent | Self::FormerLeader => node.parent,
            Self::Sibling(id) => id,
        }
    }
}

impl Node {
    pub(crate) fn of(process: &Process) -> Self {
        let threads = process.threads[1..].iter().map(|thread| thread.id).collect();
        Self {
            parent: process.parent,
            parent_thread: process.parent_thread,
            session: process.session,
            threads,
        }
    }

    pub(crate) fn blank_init() -> Self {
        Self { parent: 0, parent_thread: 0, session: INIT, threads: BTreeSet::new() }
    }

    pub(crate) fn has_parent_in(&self, tree: &Tree<'_>) -> bool {
        tree.get(&self.parent).is_some_and(|parent| {
            self.parent_thread == self.parent || parent.threads.contains(&self.parent_thread)
        })
    }

    fn inherits_session(&self, tree: &Tree<'_>) -> bool {
        tree.get(&self.parent).is_some_and(|parent| parent.session == self.session)
    }

    fn has_same_parent_and_session(&self, other: &Self) -> bool {
        (self.parent, self.parent_thread, self.session)
            == (other.parent, other.parent_thread, other.session)
    }
}

/// Lists the processes that forking can recreate, parents first. No ID is used twice, although a
/// running container may have reused one while it was read.
pub(crate) fn creation_order(tree: &Tree<'_>) -> Vec<Id> {
    let mut children = recreatable_children(tree);

    // Walk down from init. A process that reuses an ID is left out with its descendants.
    let mut order = Vec::new();
    let mut used_ids = BTreeSet::new();
    let mut stack = vec![INIT];
    while let Some(id) = stack.pop() {
        let Some(node) = tree.get(&id) else { continue };
        let has_unique_ids = node.threads.iter().chain([&id]).all(|id| used_ids.insert(*id));
        if has_unique_ids {
            order.push(id);
            stack.extend(children.remove(&id).into_iter().flatten().rev());
        }
    }

    order
}

/// Maps each process to those of its children that a fork can recreate in the right session.
/// Session leaders come first, so that a session exists before its other members are created.
fn recreatable_children(tree: &Tree<'_>) -> BTreeMap<Id, Vec<Id>> {
    // Leave out processes whose session (zero) lies outside the container, or whose parent is
    // missing. In the sort, `false` comes first, which is the key of a session leader.
    let mut candidates: Vec<_> =
        tree.iter().filter(|(_, node)| node.session != 0 && node.has_parent_in(tree)).collect();
    candidates.sort_by_key(|(id, node)| node.session != **id);

    // A process can't join a session, only inherit it: from its parent, or from a sibling that
    // forks it with `CLONE_PARENT`. That sibling is the session's *founder*: its leader or, if the
    // leader has exited, its first member. A session's ID is its leader's ID, so a clone of the
    // tree already maps each session with a live leader to its founder.
    let mut founders = tree.clone();
    let mut children = BTreeMap::<Id, Vec<Id>>::new();
    for (&id, node) in candidates {
        if !node.inherits_session(tree) {
            let founder = founders.entry(node.session).or_insert(node);
            // The founder can fork only processes that have its own parent and session. A session
            // leader is its own founder, and so always passes.
            if !founder.has_same_parent_and_session(node) {
                continue;
            }
        }
        children.entry(node.parent).or_default().push(id);
    }

    children
}

/// Lists what must exit before `have` can grow into `want`, as process and thread, in a safe order.
pub(crate) fn plan_exits(have: &Tree<'_>, want: &Tree<'_>) -> Vec<(Id, Id)> {
    let mut exits = Vec::new();
    let mut kept = BTreeSet::from([0]);
    for id in creation_order(have) {
        let old = have[&id];
        // A session's members would keep its leader's ID from being used again.
        let blocks_leader =
            old.session != id && want.contains_key(&old.session) && !kept.contains(&old.session);
        match want.get(&id) {
            Some(new)
                if kept.contains(&old.parent)
                    && old.has_same_parent_and_session(new)
                    && !blocks_leader =>
            {
                kept.insert(id);
                exits.extend(old.threads.difference(&new.threads).map(|thread| (id, *thread)));
            }
            _ => exits.extend([&id].into_iter().chain(&old.threads).map(|thread| (id, *thread))),
        }
    }

    exits.reverse();
    exits
}

/// Creates a process that has the memory of [`Origin::template`], and no descriptors. It becomes
/// the script's current thread.
pub(crate) fn fork(id: Id, node: &Node, origin: Origin, script: &mut Script) {
    match origin {
        Origin::Parent => spawn_child(id, node.parent_thread, script),
        Origin::FormerLeader => {
            // The session's leader has exited. A stand-in with its ID starts the session, creates
            // the process as its own sibling, and exits.
            spawn_child(node.session, node.parent_thread, script);
            call!(script, setsid());
            spawn_sibling(id, script);
            exit(node.session, 0, script);
            reap(node.session, node.parent, script);
        }
        Origin::Sibling(sibling) => {
            script.switch_to(sibling);
            spawn_sibling(id, script);
        }
    }

    script.switch_to(id);
    call!(script, close_range(0, u32::MAX, 0));
    let leads_session = node.session == id;
    if leads_session {
        call!(script, setsid());
    }
}

/// Puts each process into its process group. `groups` maps processes to group IDs. A short-lived
/// leader stands in for one that has exited.
pub(crate) fn join_groups(groups: &BTreeMap<Id, Id>, script: &mut Script) {
    let mut by_group = BTreeMap::<Id, Vec<Id>>::new();
    for (&id, &group) in groups {
        by_group.entry(group).or_default().push(id);
    }

    for (group, members) in by_group {
        let has_leader = members.contains(&group);
        let first_member = members[0];
        if !has_leader {
            // A group's ID is that of its leader, so the stand-in gets that ID.
            spawn_child(group, first_member, script);
        }

        // The leader goes first, which creates the group.
        for &id in [&group].into_iter().chain(&members) {
            script.switch_to(id);
            call!(script, setpgid(0, group));
        }

        if !has_leader {
            exit(group, 0, script);
            reap(group, first_member, script);
        }
    }
}

pub(crate) fn spawn_thread(id: Id, script: &mut Script) {
    spawn(id, THREAD_FLAGS, 0, script);
}

pub(crate) fn exit(thread: Id, code: i32, script: &mut Script) {
    script.switch_to(thread);
    call!(script, exit(code));
    script.push(Step::Exited);
}

pub(crate) fn reap(id: Id, parent: Id, script: &mut Script) {
    script.switch_to(parent);
    call!(script, wait4(id, 0, libc::WNOHANG, 0)).returning(id);
}

/// Forks, and switches to the child.
fn spawn_child(id: Id, parent: Id, script: &mut Script) {
    script.switch_to(parent);
    spawn(id, 0, libc::SIGCHLD, script);
    script.switch_to(id);
}

/// Forks a process that gets the current one's parent, and its exit signal.
fn spawn_sibling(id: Id, script: &mut Script) {
    spawn(id, libc::CLONE_PARENT, 0, script);
}

fn spawn(id: Id, flags: i32, exit_signal: i32, script: &mut Script) {
    const SET_TID: usize = 8;

    let [flags, exit_signal] = [flags, exit_signal].map(|value| value.unsigned_abs().into());
    let clone_args = [flags, 0, 0, 0, exit_signal, 0, 0, 0, 0, 1];
    let argument =
        Nested { words: clone_args.into(), pointer: SET_TID, pointee: id.to_ne_bytes().into() };
    call!(script, clone3(argument, size_of_val(&clone_args))).returning(id);
    script.push(Step::Spawned(id));
}

#[cfg(test)]
mod tests {
    use proptest::collection::{btree_map, btree_set};
    use proptest::prelude::*;

    use super::*;

    fn borrowed(nodes: &BTreeMap<Id, Node>) -> Tree<'_> {
        nodes.iter().map(|(id, node)| (*id, node)).collect()
    }

    /// What is left of a random tree, which has cycles, orphans and duplicate IDs.
    fn any_tree() -> impl Strategy<Value = BTreeMap<Id, Node>> {
        let node = (1..4_u32, 1..3_u32, btree_set(2..14_u32, 0..2)).prop_map(
            |(parent, session, threads)| Node { parent, parent_thread: parent, session, threads },
        );
        btree_map(2..9_u32, node, 0..7).prop_map(|mut nodes| {
            nodes.insert(INIT, Node::blank_init());
            let order = creation_order(&borrowed(&nodes));
            nodes.retain(|id, _| order.contains(id));
            nodes
        })
    }

    proptest! {
        #[test]
        fn exits_orphan_nobody_and_leave_a_part_of_the_wanted_tree(
            mut have in any_tree(),
            want in any_tree(),
        ) {
            prop_assert!(plan_exits(&borrowed(&want), &borrowed(&want)).is_empty());

            for (process, thread) in plan_exits(&borrowed(&have), &borrowed(&want)) {
                if process == thread {
                    prop_assert!(have.remove(&process).unwrap().threads.is_empty());
                    prop_assert!(have.values().all(|node| node.parent != process));
                } else {
                    prop_assert!(have.get_mut(&process).unwrap().threads.remove(&thread));
                }
            }

            for (id, node) in have {
                prop_assert_eq!((node.parent, node.session), (want[&id].parent, want[&id].session));
                prop_assert!(node.threads.is_subset(&want[&id].threads));
            }
        }
    }
}
