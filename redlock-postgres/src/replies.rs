//! Reads the rows that the procedures in `setup.sql` return. `None` means that a row is invalid.

use std::time::Duration;

use redlock_core::{
    Fence, Fingerprint, KeyState, LockEntry, Operation, Reply, Resource, Ticket, Token, Vote,
};
use tokio_postgres::{Row, types::FromSql};

pub(crate) fn reply(operation: Operation, row: &Row) -> Option<Reply> {
    let is_acquire = matches!(operation, Operation::Acquire { .. });
    let mut reply = if column(row, "granted")? {
        Vote::granted().into()
    } else if is_acquire {
        refused_acquire(row)?
    } else {
        match remaining(row)? {
            Some(remaining) => Vote::held_by_another(Some(remaining)).into(),
            None => Vote::not_held().into(),
        }
    };
    let has_fence = matches!(
        operation,
        Operation::Acquire { fence: Some(_), .. } | Operation::RaiseFence(_)
    );
    if has_fence && let Some(counter) = column::<Option<i64>>(row, "fence")? {
        reply.vote = reply.vote.with_fence(Fence::new(counter.try_into().ok()?));
    }
    Some(reply)
}

fn refused_acquire(row: &Row) -> Option<Reply> {
    let remaining = remaining(row)?;
    let vote = match (column(row, "holder")?, ticket(row, "reserved")?) {
        (Some(token), _) => Vote::held_by(Fingerprint::of(token), remaining),
        (None, Some(ticket)) => Vote::held_by(ticket.fingerprint(), remaining),
        // A transaction has pinned the row. No notification will report its end, so name no holder.
        (None, None) => Vote::held_by_another(None),
    };
    let last_ticket = ticket(row, "last_ticket")?.map_or(0, Ticket::number);
    Some(Reply { vote, last_ticket })
}

pub(crate) fn key_state(row: &Row) -> Option<KeyState> {
    Some(match (holder(row)?, ticket(row, "reserved")?) {
        (Some(token), _) => KeyState::Held {
            token,
            remaining: remaining(row)?,
        },
        (None, Some(ticket)) => KeyState::Reserved(ticket),
        (None, None) => KeyState::Free,
    })
}

/// The lock in a row of a listing, if it is held.
pub(crate) fn entry(row: &Row) -> Option<Option<LockEntry>> {
    let Some(token) = holder(row)? else {
        return Some(None);
    };
    let name = str::from_utf8(column(row, "name")?).ok()?;
    Some(Some(LockEntry {
        resource: Resource::new(name).ok()?,
        token,
        remaining: remaining(row)?,
        waiting: queue_length(row)?,
    }))
}

pub(crate) fn holder(row: &Row) -> Option<Option<Token>> {
    let token: Option<&[u8]> = column(row, "holder")?;
    token.map(Token::from_bytes).transpose().ok()
}

pub(crate) fn queue_length(row: &Row) -> Option<usize> {
    column::<i32>(row, "queue_length")?.try_into().ok()
}

pub(crate) fn column<'a, T: FromSql<'a>>(row: &'a Row, name: &str) -> Option<T> {
    row.try_get(name).ok()
}

fn remaining(row: &Row) -> Option<Option<Duration>> {
    let micros: Option<i64> = column(row, "remaining")?;
    let micros = micros.map(u64::try_from).transpose().ok()?;
    Some(micros.map(Duration::from_micros))
}

fn ticket(row: &Row, name: &str) -> Option<Option<Ticket>> {
    let text: Option<&str> = column(row, name)?;
    text.map(str::parse).transpose().ok()
}
