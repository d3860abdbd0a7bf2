use std::sync::{Mutex, MutexGuard, PoisonError};

/// Locks a mutex, even after a panic: no code here leaves its data half changed.
pub(super) fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
