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
        let mut states = locked(&self.0);
        let existing = states.get(resource).and_then(Weak::upgrade);
        if let Some(Ok(state)) = existing.map(Arc::downcast) {
            return state;
        }
        if states.len() == states.capacity() {
            states.retain(|_, state| state.strong_count() > 0);
        }
        let state = Arc::<T>::default();
        states.insert(resource.clone(), Arc::<T>::downgrade(&state));
        state
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unused_states_do_not_accumulate() {
        let states = SharedState::default();
        let state = |name: &str| states.get::<u8>(&name.try_into().unwrap());
        let in_use = state("in use");
        for number in 0..1000 {
            drop(state(&number.to_string()));
        }
        let entries = locked(&states.0).len();
        assert!(entries < 100, "{entries} entries");
        assert!(Arc::ptr_eq(&in_use, &state("in use")));
    }
}
