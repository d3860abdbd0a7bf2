use std::{pin::pin, time::Duration};

use futures::{
    channel::oneshot,
    future::{self, Either, join4},
};
use redlock_core::{KeyState, LockNode, NodeError, Notification, Resource};
use tokio::{sync::mpsc, time::sleep};

use super::{PythonLockNode, signal_key};
use crate::{
    Client, ClientError, Command, Connection, Value, error::within, target::while_running,
};

/// Waits for the signal of one lock, on a connection of its own.
///
/// `BLPOP` removes the signal, so that no other waiter gets it. If the subscriber then does not acquire the lock, the
/// signal is put back.
pub(super) struct Waiter<C: Client> {
    node: PythonLockNode<C>,
    resource: Resource,
    signal: String,
    notifications: mpsc::Sender<Notification>,
    /// Whether a signal must be put back on exit: one was popped, and no holder has been seen
    /// since.
    owes_signal: bool,
}

/// Reports whether the subscription has succeeded.
type Ready = oneshot::Sender<Result<(), NodeError>>;

impl<C: Client> Waiter<C> {
    pub(super) fn new(
        node: PythonLockNode<C>,
        resource: Resource,
        notifications: mpsc::Sender<Notification>,
    ) -> Self {
        let signal = signal_key(&resource);
        Self { node, resource, signal, notifications, owes_signal: false }
    }

    /// Connects, reports the result, and waits until the connection ends or the subscriber is dropped.
    pub(super) async fn run(mut self, ready: Ready) {
        let config = self.node.node.config().clone();
        let limit = config.connect_timeout;
        let opened = match within(limit, config.target.connect(limit)).await {
            Ok(opened) => opened,
            Err(error) => return drop(ready.send(Err(config.connecting_failed(error)))),
        };
        while_running(opened.task, self.wait(opened.connection, ready)).await;
        if self.owes_signal {
            self.node.make_sure_of_signal(&self.resource).await;
        }
    }

    async fn wait(&mut self, connection: C::Connection, ready: Ready) {
        let config = self.node.node.config();
        let client_id = match within(config.response_timeout, self.take_signal(&connection)).await {
            Ok((client_id, was_taken)) => {
                self.owes_signal = was_taken;
                if was_taken {
                    self.notify();
                }
                let _ = ready.send(Ok(()));
                client_id
            }
            Err(error) => {
                // If the reply was lost, the server may still have popped a signal.
                self.owes_signal = error.code().is_none();
                let _ = ready.send(Err(error.of_command(&config.label)));
                return;
            }
        };
        // Wait until the subscriber has read the last notification before popping another signal.
        while self.notifications.reserve().await.is_ok() {
            match self.wait_for_signal(&connection, client_id).await {
                Ok(true) => self.notify(),
                Ok(false) => self.check_lock().await,
                Err(_) => return,
            }
        }
    }

    /// Pops a signal without blocking. Returns the connection's `CLIENT ID`, if available, and
    /// whether there was a signal.
    async fn take_signal(
        &self,
        connection: &C::Connection,
    ) -> Result<(Option<u64>, bool), ClientError> {
        // Within a transaction, `BLPOP` does not wait.
        let id = connection.send(Command::new("CLIENT").arg("ID"));
        let transaction = [Command::new("MULTI"), self.blpop(), Command::new("EXEC")];
        let [multi, blpop, exec] = transaction.map(|command| connection.send(command));
        let (id, multi, blpop, exec) = join4(id, multi, blpop, exec).await;
        let client_id = match id {
            Ok(Value::Int(id)) => u64::try_from(id).ok(),
            _ => None,
        };
        let answers = multi.and(blpop).and(exec)?.into_array().unwrap_or_default();
        Ok((client_id, answers.last().is_some_and(|answer| *answer != Value::Nil)))
    }

    /// Waits for a signal for about a second, or until the subscriber is dropped. Returns whether there was one.
    async fn wait_for_signal(
        &mut self,
        connection: &C::Connection,
        client_id: Option<u64>,
    ) -> Result<bool, ClientError> {
        let limit = WAIT.saturating_add(self.node.node.config().response_timeout);
        let mut answer = pin!(within(limit, connection.send(self.blpop())));

        let answer = match future::select(pin!(self.notifications.closed()), &mut answer).await {
            Either::Right((answer, _)) => answer,
            // Unblock `BLPOP` and read its reply. Closing the connection could lose a popped
            // signal.
            Either::Left(_) => while_running(self.unblock(client_id), answer).await,
        };
        let was_taken = answer.map(|answer| answer != Value::Nil);
        self.owes_signal |= !matches!(was_taken, Ok(false));
        was_taken
    }

    /// Ends the `BLPOP` of this connection. Repeats the command, because the `BLPOP` may not have begun yet.
    async fn unblock(&self, client_id: Option<u64>) {
        let Some(id) = client_id else { return };
        while let Ok(call) = self.node.node.call().await {
            if call.send(Command::new("CLIENT").arg("UNBLOCK").arg(id)).await.is_err() {
                return;
            }
            sleep(Duration::from_millis(20)).await;
        }
    }

    /// Notifies the subscriber if the lock is free although there was no signal.
    async fn check_lock(&mut self) {
        match self.node.inspect(&self.resource).await {
            Ok(KeyState::Free) => self.notify(),
            // The current holder will push a new signal when it releases the lock.
            Ok(KeyState::Held { .. }) => self.owes_signal = false,
            Err(_) => {}
        }
    }

    fn notify(&self) {
        // One unread notification is enough.
        let _ = self.notifications.try_send(Notification { released_by: None, subscribers: 1 });
    }

    fn blpop(&self) -> Command<'_> {
        Command::new("BLPOP").key(&self.signal).arg(WAIT.as_secs())
    }
}

/// How long one `BLPOP` waits, in whole seconds. This is also how long a lost connection can go unnoticed.
const WAIT: Duration = Duration::from_secs(1);
