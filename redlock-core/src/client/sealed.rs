use crate::held::{FencedGuard, Guard};

/// Other crates cannot name this trait, so they cannot implement any trait that requires it.
#[expect(unnameable_types, reason = "sealed traits are unnameable by design")]
pub trait Sealed {}

impl Sealed for Guard {}
impl Sealed for FencedGuard {}
impl Sealed for () {}
impl<T, E> Sealed for Result<T, E> {}
