use std::{
    any::Any,
    collections::HashMap,
    sync::{Arc, Mutex, Weak},
};

use super::sync::locked;
use crate::types::Resource;

/// State that the calls for one resource share while at least one of them uses it.
#[derive(Default)]
pub(crate) struct SharedState(Mutex<HashMap<Resource, Weak<dyn Any + Send + Sync>>>);

impl SharedState {
    /// The state for this resource, which is new if no call has it.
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
