//! A fake Redis process. It only decodes commands and encodes replies, and leaves the locking rules
//! to `redlock-records`.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Mutex,
    time::Duration,
};

use redlock_core::{
    KeyState, Operation, Refusal, Reply, Request, Resource, ResourceSet, Ticket, Token, Ttl, Vote,
};
use redlock_records::{
    StoreTime,
    rules::{self, Clock, State},
};
use redlock_redis::{ClientError, ServerError, Value};

pub(super) struct Server {
    /// Becomes the `run_id`, unless it is zero.
    pub(super) id: u64,
    pub(super) port: u16,
    pub(super) started_at: Duration,
    pub(super) keys: BTreeMap<String, State>,
    scripts: BTreeSet<Script>,
}

/// A decoded command.
#[derive(Debug)]
pub(super) struct Call {
    pub(super) action: Action,
    pub(super) keys: Vec<String>,
    /// The script that the command calls, unless no server has seen it, and the ID that it echoes.
    script: Option<(Option<Script>, String)>,
    /// The script whose source the command carries.
    loads: Option<Script>,
}

#[derive(Debug)]
pub(super) enum Action {
    Info,
    Identify,
    ClusterSlots,
    Lock(Request),
    LeaveQueue(Ticket),
    Inspect,
    /// A command whose reply doesn't matter, such as a permission probe.
    Other,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Script {
    Acquire,
    Extend,
    Identify,
    Inspect,
    Release,
}

impl Call {
    pub(super) fn decode(name: &str, args: &[&str]) -> Self {
        let plain = |action, keys: &[&str]| Self {
            action,
            keys: keys.iter().map(|key| (*key).to_owned()).collect(),
            script: None,
            loads: None,
        };
        match (name, args) {
            ("INFO", _) => plain(Action::Info, &[]),
            ("CLUSTER", _) => plain(Action::ClusterSlots, &[]),
            ("CLIENT", _) => plain(Action::Other, &[]),
            ("SCRIPT", ["LOAD", source]) => Self {
                loads: Some(Script::from_source(source)),
                ..plain(Action::Other, &[])
            },
            ("SET", [key, token, "NX", "PX", ttl]) => {
                plain(lock(&[key], token, acquire(ttl), None), &[key])
            }
            ("GET" | "PTTL" | "PEXPIRE" | "DEL", [key, ..]) => plain(Action::Other, &[key]),
            ("EVAL" | "EVALSHA", [code, count, rest @ ..]) => {
                let (keys, rest) = rest.split_at(count.parse().unwrap());
                let loads = (name == "EVAL").then(|| Script::from_source(code));
                let script = loads.or_else(|| Script::from_digest(code));
                let action = script.map_or(Action::Other, |it| it.decode(keys, &rest[1..]));
                Self {
                    script: Some((script, rest[0].to_owned())),
                    loads,
                    ..plain(action, keys)
                }
            }
            _ => unimplemented!("the fake server doesn't support {name}"),
        }
    }
}

impl Script {
    fn decode(self, keys: &[&str], args: &[&str]) -> Action {
        match (self, args) {
            (Self::Acquire, [token, ttl, ticket, ..]) => {
                lock(keys, token, acquire(ttl), ticket.parse().ok())
            }
            (Self::Extend, [token, ttl]) => {
                let ttl = parse_ttl(ttl);
                lock(keys, token, Operation::Extend { ttl }, None)
            }
            (Self::Release, [.., "leave", ticket]) => Action::LeaveQueue(ticket.parse().unwrap()),
            (Self::Release, [token, .., "join", ticket]) => {
                let release = Operation::Release { notify: true };
                lock(keys, token, release, ticket.parse().ok())
            }
            (Self::Release, [token, queues @ ..]) => {
                let notify = !queues.is_empty();
                lock(keys, token, Operation::Release { notify }, None)
            }
            (Self::Identify, _) => Action::Identify,
            (Self::Inspect, _) => Action::Inspect,
            _ => unimplemented!("unexpected arguments for {self:?}"),
        }
    }

    /// Recognizes an assembled script by the first line of the file that it was made from.
    fn from_source(source: &str) -> Self {
        macro_rules! file {
            ($name:literal) => {
                include_str!(concat!("../../../redlock-redis/src/scripts/", $name))
            };
        }
        let files = [
            (Self::Acquire, file!("acquire.lua")),
            (Self::Extend, file!("extend.lua")),
            (Self::Identify, file!("identify.lua")),
            (Self::Inspect, file!("inspect.lua")),
            (Self::Release, file!("release.lua")),
        ];
        let is_included = |(_, file): &(Self, &str)| source.contains(file.lines().next().unwrap());
        let (script, _) = files.into_iter().find(is_included).unwrap();
        let digest = || sha1_smol::Sha1::from(source).digest().to_string();
        DIGESTS.lock().unwrap().entry(script).or_insert_with(digest);
        script
    }

    fn from_digest(digest: &str) -> Option<Self> {
        let digests = DIGESTS.lock().unwrap();
        let (script, _) = digests.iter().find(|(_, known)| *known == digest)?;
        Some(*script)
    }
}

/// Shared between runs to save hashing. Each server still has its own script cache.
static DIGESTS: Mutex<BTreeMap<Script, String>> = Mutex::new(BTreeMap::new());

impl Server {
    pub(super) const fn new(id: u64, port: u16, started_at: Duration) -> Self {
        Self {
            id,
            port,
            started_at,
            keys: BTreeMap::new(),
            scripts: BTreeSet::new(),
        }
    }

    /// Returns the holder of `key`.
    pub(super) fn holder(&self, key: &str, now: Duration) -> Option<&Token> {
        let hold = self.keys.get(key)?.lock.hold.as_ref()?;
        (hold.until >= store_time(now)).then_some(&hold.value)
    }

    /// Returns `true` if `key` is held or reserved.
    pub(super) fn has_key(&self, key: &str, now: Duration) -> bool {
        !self.state(key, now).is_free_for(None)
    }

    /// Returns the fields of `INFO` that the node reads. Like Redis, it rounds both ends of the
    /// uptime down.
    pub(super) fn info(&self, mode: &str, now: Duration) -> Value {
        let uptime = now.as_secs() - self.started_at.as_secs();
        let micros = now.as_micros();
        text(&format!(
            "redis_mode:{mode}\r\nrun_id:{:032x}00000000\r\nserver_time_usec:{micros}\r\n\
             uptime_in_seconds:{uptime}\r\nmaxmemory_policy:noeviction\r\nrole:master\r\n",
            self.id
        ))
    }

    /// Executes a call, for which `info` supplies what a script would read with `INFO`. Also
    /// returns the vote of a lock request.
    pub(super) fn execute(
        &mut self,
        call: &Call,
        now: Duration,
        info: impl FnOnce(&Self) -> Value,
    ) -> Result<(Value, Option<Vote>), ClientError> {
        self.scripts.extend(call.loads);
        if let Some((script, _)) = &call.script
            && !script.is_some_and(|script| self.scripts.contains(&script))
        {
            return Err(error("NOSCRIPT No matching script"));
        }
        let clock = Clock::exact(store_time(now));
        let mut states: Vec<_> = call.keys.iter().map(|key| self.state(key, now)).collect();
        let mut vote = None;
        let result = match &call.action {
            Action::Lock(request) => {
                let reply = rules::execute(&mut states, request, clock).unwrap();
                vote = Some(reply.vote);
                encode_reply(call, request, &reply, &states)
            }
            Action::LeaveQueue(ticket) => {
                for state in &mut states {
                    state.leave(*ticket, clock.now);
                }
                Value::Nil
            }
            Action::Inspect => {
                Value::Array(states.iter().map(|state| inspect(state, clock)).collect())
            }
            Action::Identify => info(self),
            Action::Info | Action::ClusterSlots | Action::Other => Value::Nil,
        };
        if let Action::Lock(_) | Action::LeaveQueue(_) = call.action {
            self.keys.extend(call.keys.iter().cloned().zip(states));
        }
        let reply = match &call.script {
            None => result,
            Some((_, id)) if result == Value::ok() => text(id),
            Some((_, id)) => Value::Array(vec![text(id), result]),
        };
        Ok((reply, vote))
    }

    fn state(&self, key: &str, now: Duration) -> State {
        let mut state = self.keys.get(key).cloned().unwrap_or_default();
        state.expire(store_time(now));
        state
    }
}

pub(super) fn text(text: &str) -> Value {
    Value::Bytes(text.into())
}

pub(super) fn error(text: &str) -> ClientError {
    ClientError::Server(ServerError::new(text))
}

fn encode_reply(call: &Call, request: &Request, reply: &Reply, states: &[State]) -> Value {
    let is_acquire = matches!(request.operation, Operation::Acquire { .. });
    match reply.vote {
        Vote::Granted { .. } if is_acquire && call.script.is_some() => {
            Value::Array(vec![text("GRANTED"), Value::Int(-1)])
        }
        Vote::Granted { .. } => Value::ok(),
        Vote::Refused(Refusal::HeldByAnother { remaining, .. }) if call.script.is_some() => {
            if !is_acquire {
                return millis(remaining);
            }
            let holder = reply
                .holder
                .as_ref()
                .map(|token| Value::Bytes(token.as_bytes().into()));
            let ticket = states.iter().find_map(State::reserved_for);
            Value::Array(vec![
                text("HELD"),
                Value::Int(-1),
                millis(remaining),
                holder.unwrap_or_else(|| text(&ticket.unwrap().to_value())),
                int(reply.last_ticket.unwrap_or(0)),
                int(reply.first_ticket.unwrap_or(0)),
            ])
        }
        _ => Value::Nil,
    }
}

fn inspect(state: &State, clock: Clock) -> Value {
    let (value, remaining) = match state.inspect(clock) {
        KeyState::Held {
            token, remaining, ..
        } => (Value::Bytes(token.as_bytes().into()), remaining),
        KeyState::Reserved(ticket) => (text(&ticket.to_value()), Some(ticket.reservation())),
        _ => return Value::Nil,
    };
    let last = state.queue.tickets().iter().map(|it| it.number()).max();
    Value::Array(vec![int(last.unwrap_or(0)), value, millis(remaining)])
}

fn lock(keys: &[&str], token: &str, operation: Operation, ticket: Option<Ticket>) -> Action {
    let resources = keys.iter().map(|key| Resource::new(*key).unwrap());
    let token = Token::from_bytes(token).unwrap();
    let mut request = Request::new(ResourceSet::new(resources).unwrap(), token, operation);
    request.ticket = ticket;
    Action::Lock(request)
}

fn acquire(ttl: &str) -> Operation {
    let ttl = parse_ttl(ttl);
    Operation::Acquire { ttl, fence: None }
}

fn parse_ttl(millis: &str) -> Ttl {
    Ttl::new(Duration::from_millis(millis.parse().unwrap())).unwrap()
}

fn millis(duration: Option<Duration>) -> Value {
    Value::Int(duration.unwrap().as_millis().try_into().unwrap())
}

fn int(number: u64) -> Value {
    Value::Int(number.try_into().unwrap())
}

fn store_time(now: Duration) -> StoreTime {
    StoreTime::from_micros(now.as_micros().try_into().unwrap())
}
