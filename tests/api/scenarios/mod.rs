//! Runs each scenario with the async API and with the blocking API. Both implement the trait
//! [`Client`](client::Client).
//!
//! The nodes are in memory. The tests run in real time, because blocking threads cannot use a
//! virtual clock. So TTLs are long, unless a scenario waits for an expiry.

mod acquire;
mod admin;
mod asynchronous;
mod blocking;
mod client;
mod compute;
mod hold;
mod multi_lock;
mod reentrant;
mod release;
mod threads;

use client::{Nodes, scenario_tests};

scenario_tests! {
    acquire::only_one_client_holds_the_lock
    acquire::a_waiter_acquires_the_lock_after_the_release
    acquire::a_timeout_limits_the_wait
    acquire::an_outage_is_reported_as_unavailable
    acquire::invalid_settings_are_rejected_before_any_request
    acquire::the_caller_can_set_the_token
    hold::an_extension_never_shortens_the_lock
    hold::renewal_keeps_the_lock_beyond_its_ttl
    hold::a_loss_is_reported_with_its_reason
    hold::a_lock_without_renewal_expires
    hold::a_renewed_lock_ends_at_its_maximum_hold_time
    hold::a_released_lock_is_kept_for_its_minimum_hold_time
    release::dropping_the_guard_releases_the_lock
    release::run_releases_the_lock
    release::run_returns_an_error_if_the_lock_expires
    release::the_body_does_not_run_without_the_lock
    release::a_lease_can_be_adopted
    release::releasing_an_expired_lock_reports_it
    reentrant::the_last_guard_releases_the_lock
    reentrant::a_lost_lock_cannot_be_entered_again
    reentrant::two_owners_exclude_each_other
    multi_lock::resources_are_locked_and_released_together
    multi_lock::a_lock_on_several_resources_can_be_reentrant
    admin::inspect_returns_the_holder
    admin::invalid_names_are_rejected
    admin::a_reset_ends_the_lock
    admin::list_returns_all_locks_with_the_prefix
    admin::reset_all_removes_all_locks_with_the_prefix
    compute::a_computed_value_is_cached
    compute::after_a_failure_the_next_caller_computes
}
