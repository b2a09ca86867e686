//! A thread-safe map keyed by the ID of a task instance.

use std::collections::BTreeMap;
use std::sync::Arc;

use dray_model::ids::InstanceId;
use parking_lot::{Mutex, MutexGuard};

/// A thread-safe map keyed by the ID of a task instance. Cheap to clone; clones share the same map.
#[derive(Debug)]
pub(crate) struct InstanceMap<T>(Arc<Mutex<BTreeMap<InstanceId, T>>>);

impl<T> Clone for InstanceMap<T> {
    fn clone(&self) -> Self {
        InstanceMap(self.0.clone())
    }
}

impl<T> Default for InstanceMap<T> {
    fn default() -> Self {
        InstanceMap(Arc::default())
    }
}

impl<T> InstanceMap<T> {
    pub(crate) fn lock(&self) -> MutexGuard<'_, BTreeMap<InstanceId, T>> {
        self.0.lock()
    }

    pub(crate) fn put(&self, id: &InstanceId, value: T) {
        self.lock().insert(id.clone(), value);
    }

    pub(crate) fn edit<R>(&self, id: &InstanceId, edit: impl FnOnce(&mut T) -> R) -> Option<R> {
        self.lock().get_mut(id).map(edit)
    }

    pub(crate) fn take(&self, id: &InstanceId) -> Option<T> {
        self.lock().remove(id)
    }
}
