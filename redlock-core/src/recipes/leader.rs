use std::time::Duration;

use futures::{Stream, stream::unfold};

use crate::{Error, Fence, Lock, LockState, LossSignal, Redlock, Retry, RunOutput, Token};

impl Redlock {
    /// Creates an election in which one of the participating processes becomes the leader.
    ///
    /// ```
    /// # async fn schedule(_term: redlock_core::Term) {}
    /// # async fn example(redlock: redlock_core::Redlock) -> Result<(), redlock_core::Error> {
    /// // Runs until the program ends.
    /// redlock.leader("scheduler").run(async |term| schedule(term).await).await
    /// # }
    /// ```
    pub fn leader(&self, name: impl AsRef<str>) -> Election {
        Election { lock: self.lock(name.as_ref()) }
    }
}

/// An election that picks one leader among several processes. Created by [`Redlock::leader`].
///
/// The leader holds an ordinary lock. If it crashes, the next one is elected when the TTL of the
/// lock has passed, after 10 seconds by default. Give each process an [owner
/// label](crate::RedlockBuilder::owner) so that others can identify the leader.
#[derive(Clone, Debug)]
#[must_use = "this does not take part in the election until it runs"]
pub struct Election {
    lock: Lock,
}

/// One period of leadership. Clones refer to the same term.
#[derive(Clone, Debug)]
pub struct Term {
    fence: Fence,
    loss: LossSignal,
}

impl Election {
    /// Changes the settings of the lock, such as its [`ttl`](Lock::ttl) or [`owner`](Lock::owner).
    pub fn locked(self, settings: impl FnOnce(Lock) -> Lock) -> Self {
        Self { lock: settings(self.lock) }
    }

    /// Takes part in the election, and runs the body whenever this process is the leader.
    ///
    /// * If the leadership is lost, the body is dropped at its next `.await`, and the process takes part again.
    /// * To **step down**, return from the body. Another process can become the leader, and this one takes part again.
    /// * To leave the election, drop the future, or return an error from the body.
    ///
    /// An outage does not end this call: the process takes part again as soon as a majority of the
    /// nodes answers.
    ///
    /// # Errors
    ///
    /// Any error that the body returns. Also fails if the settings are invalid, or if the nodes are
    /// unusable before the first term, for example because of a wrong password.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the body is dropped, and the lock is released in the background.
    pub async fn run<F, R, E>(&self, mut body: impl FnMut(Term) -> F) -> Result<(), E>
    where
        F: Future<Output = R>,
        R: RunOutput<(), E>,
        E: From<Error>,
    {
        let lock = self.lock.clone().fenced().timeout(Duration::MAX).max_hold(Duration::MAX);
        let lock = lock.retry(Retry::default().unlimited());
        let mut was_leader = false;
        loop {
            let guard = match lock.clone().await {
                Ok(guard) => guard,
                Err(error) if was_leader && !matches!(error, Error::Config(_)) => {
                    self.pause().await;
                    continue;
                }
                Err(error) => return Err(error.into()),
            };
            was_leader = true;
            let term = Term { fence: guard.fence(), loss: guard.loss() };
            // An error means that the lock was lost.
            if let Ok(result) = guard.while_held(body(term)).await {
                guard.release().await;
                result.into_result()?;
            }
        }
    }

    /// The owner label of the current leader, or a hash of its token if it has none. `None` if there is no leader.
    ///
    /// # Errors
    ///
    /// [`Error::Undecided`] if too few nodes answered. [`Error::Config`] for an invalid name.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future changes nothing.
    pub async fn leader(&self) -> Result<Option<String>, Error> {
        let status = self.lock.inspect().await?;
        if matches!(status.state(), LockState::Unknown) {
            return Err(Error::Undecided(Box::new(status)));
        }
        let label = |token: &Token| match token.owner() {
            Some(owner) => owner.to_owned(),
            None => format!("{:016x}", token.fingerprint().bits()),
        };
        Ok(status.token().map(label))
    }

    /// A stream that yields the current [leader](Self::leader) and then each change. A process can
    /// use it without taking part in the election.
    ///
    /// The stream polls the nodes once a second, and yields nothing during an outage.
    pub fn changes(&self) -> impl Stream<Item = Option<String>> + Send + use<> {
        unfold((self.clone(), None), |(election, last)| async move {
            loop {
                match election.leader().await {
                    Ok(leader) if last.as_ref() != Some(&leader) => {
                        return Some((leader.clone(), (election, Some(leader))));
                    }
                    _ => election.pause().await,
                }
            }
        })
    }

    fn pause(&self) -> impl Future<Output = ()> + Send + use<> {
        let runtime = self.lock.runtime();
        runtime.sleep_until(runtime.now().after(Duration::from_secs(1)))
    }
}

impl Term {
    /// The fencing token: larger than that of every earlier leader.
    ///
    /// Send it with each write, and let the storage reject a smaller number than the largest it has seen.
    pub const fn fence(&self) -> Fence {
        self.fence
    }

    /// A signal with which tasks spawned by the body can detect the end of the term.
    pub fn loss(&self) -> LossSignal {
        self.loss.clone()
    }
}
