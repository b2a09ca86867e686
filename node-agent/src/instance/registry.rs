//! A thread-safe map keyed by instance ID.

use dray_model::ids::InstanceId;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// A thread-safe map keyed by instance ID. Cheap to clone; clones share the same map.
#[derive(Debug)]
pub(crate) struct Registry<T>(Arc<Mutex<BTreeMap<InstanceId, T>>>);

impl<T> Clone for Registry<T> {
    fn clone(&self) -> Self {
        Registry(self.0.clone())
    }
}

impl<T> Default for Registry<T> {
    fn default() -> Self {
        Registry(Arc::default())
    }
}

impl<T> Registry<T> {
    pub(crate) fn lock(&self) -> MutexGuard<'_, BTreeMap<InstanceId, T>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn put(&self, id: &InstanceId, thing: T) {
        self.lock().insert(id.clone(), thing);
    }

    pub(crate) fn edit<R>(&self, id: &InstanceId, edit: impl FnOnce(&mut T) -> R) -> Option<R> {
        self.lock().get_mut(id).map(edit)
    }

    pub(crate) fn take(&self, id: &InstanceId) -> Option<T> {
        self.lock().remove(id)
    }
}
