//! `FencedValue`: data in the memory of a service.

use redlocks::{
    Fence,
    fencing::{FencedValue, StaleFence},
};

use super::late_write::{SEEDS, Store, late_write};

impl Store for FencedValue<String> {
    fn write(&mut self, text: &str, fence: Fence) -> Result<(), StaleFence> {
        *self.admit(fence)? = text.to_owned();
        Ok(())
    }

    fn read(&mut self) -> String {
        self.get().clone()
    }
}

struct Unchecked(String);

impl Store for Unchecked {
    fn write(&mut self, text: &str, _: Fence) -> Result<(), StaleFence> {
        self.0 = text.to_owned();
        Ok(())
    }

    fn read(&mut self) -> String {
        self.0.clone()
    }
}

#[test]
fn a_late_write_is_rejected() {
    for seed in SEEDS {
        late_write(seed, FencedValue::new(String::new())).assert_rejected();
    }
}

#[test]
fn without_the_check_a_late_write_is_accepted() {
    for seed in SEEDS {
        late_write(seed, Unchecked(String::new())).assert_lost();
    }
}

/// Two holders increment a value. The late one writes between the read and the write of the next
/// one. Returns the result of the late write, and the final value.
fn increment_twice(registers_before_reading: bool) -> (Result<(), StaleFence>, u32) {
    let late_fence = Fence::new(33);
    let next_fence = Fence::new(34);
    let mut value = FencedValue::new(0);
    let read = if registers_before_reading {
        *value.admit(next_fence).unwrap()
    } else {
        *value.get()
    };
    let late = value.admit(late_fence).map(|value| *value += 1);
    *value.admit(next_fence).unwrap() = read + 1;
    (late, *value.get())
}

/// This is why a holder must register its fence before it reads.
#[test]
fn an_update_is_lost_if_the_fence_is_registered_only_by_the_write() {
    let stale = StaleFence::new(Fence::new(33), Fence::new(34));
    assert_eq!(increment_twice(true), (Err(stale), 1));
    // Both writes were accepted.
    assert_eq!(increment_twice(false), (Ok(()), 1));
}
