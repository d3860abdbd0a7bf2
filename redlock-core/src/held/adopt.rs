use std::sync::Arc;

use super::{
    extend::extend, guard::Guard, guard_state::GuardState, locks::HeldLocks,
    settings::ValidSettings,
};
use crate::{events::ExtendSource, fanout::LockId, outcome::Error, rules::HeldLock, types::Lease};

/// Takes over the lock identified by `lease` by extending it.
///
/// # Cancel safety
///
/// If the future is dropped, the lock is unchanged, or extended on some nodes.
pub(crate) async fn adopt(
    locks: &Arc<HeldLocks>,
    lease: &Lease,
    settings: ValidSettings,
) -> Result<Guard, Error> {
    let nodes = &locks.nodes;
    nodes.background.start()?;
    if let Some(reason) = lease.loss_reason() {
        // The previous holder is already releasing the remaining keys.
        return Err(Error::lost(lease.resources(), reason, None));
    }
    nodes.connect().await;
    let id = LockId {
        resources: lease.resources().clone(),
        token: lease.token().clone(),
    };
    let started = nodes.now();
    // Limit the validity to one TTL. A later expiry must have been measured with another clock.
    let max_expiry = started.saturating_add(settings.timing.validity(lease.ttl()));
    let until = lease.valid_until().map(|until| until.min(max_expiry));
    let held = HeldLock::resume(nodes.quorum, settings.timing, settings.ttl, started, until);
    let held = held.with_fence(lease.fence());
    let state = GuardState::new(locks, &Arc::new(id), held, settings, started);
    extend(&state, settings.ttl, ExtendSource::Holder).await?;
    // On an error, the previous owner may still hold the lock, so it is not released.
    nodes.check_servers()?;
    state.start(|now| state.report_adoption(now));
    Ok(Guard::new(state))
}
