use std::{
    any::Any,
    collections::HashMap,
    sync::{Arc, Mutex, Weak},
};

use super::sync::locked;
use crate::types::Resource;

/// Per-resource state that is shared between concurrent operations and lives for as long as any of
/// them uses it.
#[derive(Default)]
pub(crate) struct SharedState(Mutex<HashMap<Resource, Weak<dyn Any + Send + Sync>>>);

impl SharedState {
    /// Returns the state for `resource`, creating it if it isn't currently in use.
    pub(crate) fn get<T: Any + Default + Send + Sync>(&self, resource: &Resource) -> Arc<T> {
        let mut all = locked(&self.0);
        let existing = all.get(resource).and_then(Weak::upgrade);
        if let Some(Ok(state)) = existing.map(Arc::downcast) {
            return state;
        }
        if all.len() == all.capacity() {
            all.retain(|_, state| state.strong_count() > 0);
        }
        let state = Arc::<T>::default();
        all.insert(resource.clone(), Arc::<T>::downgrade(&state));
        state
    }
}
