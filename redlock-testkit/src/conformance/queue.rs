//! Tickets and reservations.

use std::time::Duration;

use futures::future::try_join_all;
use redlock_core::{
    Capability, Fence, KeyState, NodeResponse, Notification, Operation, Refusal, Reply, Request,
    Resource, ResourceSet, Ticket, Vote,
};

use super::{
    context::{
        Context, HOUR, MINUTE, RuleResult, ensure, expect_granted, expect_plausible_ttl,
        expect_refused, millis, resource, token,
    },
    fencing::fence_ahead_of_clock,
    locks::expect_lifetime,
    multi_lock::set,
    subscriptions::TestSubscriber,
};
use crate::NodeExt;

pub(super) async fn release_reserves_lock_for_lowest_ticket(context: &Context<'_>) -> RuleResult {
    let name = resource("r");
    // All these tickets have the same ID.
    let mut subscriber = subscribe_if_supported(context, &name, ticket(2)).await?;
    hold_and_enqueue(context, &[10, 2, 9, 2]).await?;
    let mut holder = token("holder");
    for number in [2, 9, 10] {
        expect_granted(
            "a release",
            context.node.release_and_notify(&name, &holder).await?,
        )?;
        if let Some(subscriber) = &mut subscriber {
            let next = subscriber.next(context).await?.next;
            ensure!(
                next == Some(ticket(number)),
                "on ticket {number}'s turn, the notification named {next:?}."
            );
        }
        expect_reserved(context, &name, number).await?;
        expect_granted(
            "a claim",
            acquire(context, &name, ticket(number)).await?.vote,
        )?;
        holder = token(ticket(number).to_string());
    }
    context.node.release_and_notify(&name, &holder).await?;
    context.expect_free(&name).await
}

pub(super) async fn handoff_is_broadcast_after_throttle_interval(
    context: &Context<'_>,
) -> RuleResult {
    let name = resource("r");
    let mut other = TestSubscriber::new(&context.node, &name).await?;
    reserve(context, &[1, 2, 3]).await?;
    other.next(context).await?;
    context.sleep(Notification::THROTTLE_INTERVAL * 2).await;
    // A waiter that joins the queue does not prolong the throttle interval.
    expect_refused(acquire(context, &name, ticket(4)).await?.vote)?;
    context.node.leave_queue(&(&name).into(), ticket(1)).await?;
    let next = other.next(context).await?.next;
    ensure!(
        next == Some(ticket(2)),
        "on ticket 2's turn, the notification named {next:?}."
    );
    Ok(())
}

pub(super) async fn reservation_is_not_a_lock(context: &Context<'_>) -> RuleResult {
    let node = &context.node;
    let name = reserve(context, &[1]).await?;
    let without_ticket = node.acquire(&name, &token("theirs"), *MINUTE).await?;
    for vote in [
        without_ticket,
        acquire(context, &name, ticket(2)).await?.vote,
    ] {
        let identifies_ticket = matches!(vote, Vote::Refused(Refusal::HeldByAnother { holder, remaining: Some(_), .. })
            if holder == Some(ticket(1).fingerprint()));
        ensure!(
            identifies_ticket,
            "the response to an acquire of a reserved resource was {vote:?}."
        );
    }
    let extended = node.extend(&name, &token("holder"), *MINUTE).await?;
    let released = node.release_and_notify(&name, &token("holder")).await?;
    for vote in [extended, released] {
        ensure!(
            matches!(vote, Vote::Refused(_)),
            "the former holder received {vote:?}."
        );
    }
    expect_reserved(context, &name, 1).await
}

pub(super) async fn refusal_includes_highest_ticket(context: &Context<'_>) -> RuleResult {
    let name = hold_and_enqueue(context, &[7, 3]).await?;
    let operation = Operation::Acquire {
        ttl: *MINUTE,
        fence: None,
    };
    let request = Request::new(&name, token("theirs"), operation);
    let with_queue = context.node.call(&request).await?.last_ticket;
    context.node.leave_queue(&(&name).into(), ticket(7)).await?;
    context
        .node
        .release_and_notify(&name, &token("holder"))
        .await?;
    let with_reservation = context.node.call(&request).await?.last_ticket;
    let found = (with_queue, with_reservation);
    ensure!(
        found == (Some(7), Some(3)),
        "the highest numbers were {found:?} instead of (7, 3)."
    );
    Ok(())
}

pub(super) async fn claim_gets_full_ttl(context: &Context<'_>) -> RuleResult {
    let name = reserve(context, &[1, 2]).await?;
    let first = token(ticket(1).to_string());
    let start = context.now();
    expect_granted("a claim", acquire(context, &name, ticket(1)).await?.vote)?;
    if let Some(remaining) = context.expect_held(&name, &first).await? {
        expect_plausible_ttl(remaining, *HOUR, context.now().duration_since(start))?;
    }

    // The remaining time is too coarse to show a TTL that was rounded down.
    context.node.release_and_notify(&name, &first).await?;
    let ttl = millis(2_999);
    let operation = Operation::Acquire { ttl, fence: None };
    let claim = Request::new(&name, token("second"), operation).with_ticket(ticket(2));
    let start = context.now();
    expect_granted("a claim", context.node.call(&claim).await?.vote)?;
    expect_lifetime(context, &name, start, ttl).await
}

pub(super) async fn claim_increases_counter(context: &Context<'_>) -> RuleResult {
    let node = &context.node;
    let name = resource("r");
    let ahead = fence_ahead_of_clock(context).await?;
    let first = node
        .acquire_fenced(&name, &token("holder"), *MINUTE, ahead)
        .await?;
    let operation = Operation::Acquire {
        ttl: *MINUTE,
        fence: Some(Fence::default()),
    };
    let claim = Request::new(&name, token("next"), operation).with_ticket(ticket(1));
    expect_refused(node.call(&claim).await?.vote)?;
    node.release_and_notify(&name, &token("holder")).await?;
    expect_reserved(context, &name, 1).await?;
    let second = node.call(&claim).await?.vote;
    context.expect_held(&name, &token("next")).await?;
    let [first, second] = [first, second].map(|vote| NodeResponse::Vote(vote).fence());
    ensure!(
        second > first,
        "the counter went from {first:?} to {second:?}."
    );
    Ok(())
}

pub(super) async fn lower_ticket_takes_over_reservation(context: &Context<'_>) -> RuleResult {
    let name = reserve(context, &[5]).await?;
    expect_granted(
        "a claim with a smaller ticket",
        acquire(context, &name, ticket(4)).await?.vote,
    )?;
    context
        .node
        .release_and_notify(&name, &token(ticket(4).to_string()))
        .await?;
    expect_reserved(context, &name, 5).await
}

pub(super) async fn expired_reservation_clears_queue(context: &Context<'_>) -> RuleResult {
    let name = hold_and_enqueue(context, &[2, 3, 4]).await?;
    expect_refused(
        acquire(
            context,
            &name,
            Ticket::after(0, 0, Duration::from_millis(5)),
        )
        .await?
        .vote,
    )?;
    context
        .node
        .release_and_notify(&name, &token("holder"))
        .await?;
    context.wait_until_free(&name).await?;
    expect_granted(
        "an acquire of a free resource",
        acquire(context, &name, ticket(3)).await?.vote,
    )?;
    expect_length(context, &name, 0).await
}

pub(super) async fn leave_queue_hands_off_reservation(context: &Context<'_>) -> RuleResult {
    let name = reserve(context, &[1, 2, 3]).await?;
    let node = &context.node;
    let names = ResourceSet::from(&name);
    let mut subscriber = subscribe_if_supported(context, &name, ticket(3)).await?;
    node.leave_queue(&names, ticket(2)).await?;
    expect_reserved(context, &name, 1).await?;
    for (leaving, expected) in [(1, Some(ticket(3))), (3, None)] {
        node.leave_queue(&names, ticket(leaving)).await?;
        if let Some(next) = expected {
            expect_reserved(context, &name, next.number()).await?;
        }
        let Some(subscriber) = &mut subscriber else {
            continue;
        };
        let mut next = subscriber.next(context).await?.next;
        // In a cluster, a subscriber can still receive the notification of the first release.
        if next == Some(ticket(1)) {
            next = subscriber.next(context).await?.next;
        }
        ensure!(
            next == expected,
            "after ticket {leaving} left, the notification named {next:?}."
        );
    }
    context.expect_free(&name).await
}

pub(super) async fn release_enqueues_its_ticket(context: &Context<'_>) -> RuleResult {
    let name = hold_and_enqueue(context, &[2]).await?;
    let release = Request::new(&name, token("holder"), Operation::Release { notify: true });
    context.node.call(&release.with_ticket(ticket(1))).await?;
    expect_reserved(context, &name, 1).await?;
    expect_length(context, &name, 1).await
}

pub(super) async fn full_queue_keeps_lowest_tickets(context: &Context<'_>) -> RuleResult {
    let name = resource("r");
    // On a slow backend, filling the queue can take longer than the usual TTL.
    context.acquire_for(&name, &token("holder"), *HOUR).await?;
    let numbers: Vec<u64> = (1..=1030).rev().collect();
    for batch in numbers.chunks(10) {
        try_join_all(
            batch
                .iter()
                .map(|number| acquire(context, &name, ticket(*number))),
        )
        .await?;
    }
    expect_length(context, &name, 1024).await?;
    let last = acquire(context, &name, ticket(1)).await?.last_ticket;
    ensure!(
        last == Some(1024),
        "the highest number in a full queue was {last:?}."
    );
    let first = acquire(context, &name, ticket(9)).await?.first_ticket;
    ensure!(
        first == Some(1),
        "the lowest number in a full queue was {first:?}."
    );
    Ok(())
}

pub(super) async fn multi_lock_ticket_joins_each_queue(context: &Context<'_>) -> RuleResult {
    let all = set("ab");
    let holder = token("holder");
    for name in &all {
        context.acquire(name, &holder).await?;
    }
    for name in &all {
        expect_refused(acquire(context, &all, ticket(1)).await?.vote)?;
        context.node.release_and_notify(name, &holder).await?;
        expect_reserved(context, all.first(), 1).await?;
    }
    expect_granted("a claim", acquire(context, &all, ticket(1)).await?.vote)?;
    for name in &all {
        expect_length(context, name, 0).await?;
    }
    // A ticket that waits for one resource joins no other queue.
    expect_refused(acquire(context, all.first(), ticket(2)).await?.vote)?;
    expect_refused(acquire(context, &all, ticket(2)).await?.vote)?;
    for (name, length) in all.iter().zip([1, 0]) {
        expect_length(context, name, length).await?;
    }
    Ok(())
}

pub(super) async fn reset_clears_queue(context: &Context<'_>) -> RuleResult {
    let node = &context.node;
    let name = hold_and_enqueue(context, &[1, 2]).await?;
    let waiting = list_waiting(context).await?;
    ensure!(
        waiting == [Some(2)],
        "for one lock with 2 tickets, `list` counted {waiting:?}."
    );
    node.release_and_notify(&name, &token("holder")).await?;
    let waiting = list_waiting(context).await?;
    ensure!(
        waiting == [Some(1)],
        "for one reserved lock with 1 more ticket, `list` counted {waiting:?}."
    );
    let holder = node.reset(&name).await?;
    ensure!(
        holder.is_none(),
        "resetting a reservation returned {holder:?}."
    );
    context.expect_free(&name).await?;
    expect_length(context, &name, 0).await
}

/// Creates a ticket whose reservation outlasts any check.
fn ticket(number: u64) -> Ticket {
    Ticket::after(number - 1, 0, MINUTE.get())
}

/// Subscribes as the waiter with this ticket. A queue also works without notifications.
async fn subscribe_if_supported(
    context: &Context<'_>,
    name: &Resource,
    ticket: Ticket,
) -> RuleResult<Option<TestSubscriber>> {
    if !context.node.info().supports(Capability::Notifications) {
        return Ok(None);
    }
    let subscriber = TestSubscriber::with_ticket(&context.node, name, ticket).await?;
    Ok(Some(subscriber))
}

/// Acquires for an hour with `ticket`, using the ticket's string form as the token.
async fn acquire(
    context: &Context<'_>,
    resources: impl Into<ResourceSet>,
    ticket: Ticket,
) -> RuleResult<Reply> {
    let operation = Operation::Acquire {
        ttl: *HOUR,
        fence: None,
    };
    let request = Request::new(resources, token(ticket.to_string()), operation);
    Ok(context.node.call(&request.with_ticket(ticket)).await?)
}

/// Acquires `r` with the token `holder`, then enqueues tickets with the given numbers.
async fn hold_and_enqueue(context: &Context<'_>, numbers: &[u64]) -> RuleResult<Resource> {
    let name = resource("r");
    context.acquire(&name, &token("holder")).await?;
    for number in numbers {
        expect_refused(acquire(context, &name, ticket(*number)).await?.vote)?;
    }
    Ok(name)
}

/// Like [`hold_and_enqueue`], but the holder then releases the lock.
async fn reserve(context: &Context<'_>, numbers: &[u64]) -> RuleResult<Resource> {
    let name = hold_and_enqueue(context, numbers).await?;
    expect_granted(
        "a release",
        context
            .node
            .release_and_notify(&name, &token("holder"))
            .await?,
    )?;
    Ok(name)
}

async fn expect_reserved(context: &Context<'_>, name: &Resource, number: u64) -> RuleResult {
    let found = context.node.inspect(name).await?;
    ensure!(
        found == KeyState::Reserved(ticket(number)),
        "on ticket {number}'s turn, the key was {found:?}."
    );
    Ok(())
}

async fn expect_length(context: &Context<'_>, name: &Resource, expected: usize) -> RuleResult {
    let length = context.node.queue_length(name).await?;
    ensure!(
        length == expected,
        "the queue had {length} tickets instead of {expected}."
    );
    Ok(())
}

/// Returns the queue length of each listed lock.
async fn list_waiting(context: &Context<'_>) -> RuleResult<Vec<Option<usize>>> {
    let mut page = context.node.list("r", None).await?;
    let mut waiting = Vec::new();
    loop {
        waiting.extend(page.locks.iter().map(|lock| lock.waiting));
        let Some(next) = page.next else {
            return Ok(waiting);
        };
        page = context.node.list("r", Some(&next)).await?;
    }
}
