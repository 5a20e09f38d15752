//! Accounts and sessions. Passwords are stored as Argon2id hashes and tokens as SHA-256 digests, so
//! reading the cluster's data does not give access to any account.

use crate::cluster::{ChatTable, Links, Step};
use crate::protocol::{ChatError, ChatResponse};
use crate::records::random;
use crate::{keys, names, rooms};
use argon2::Argon2;
use argon2::password_hash::phc::PasswordHash;
use argon2::password_hash::{PasswordHasher, PasswordVerifier};
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use redis::{Pipeline, pipe};
use sha2::{Digest, Sha256};
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::Instant;

/// The maximum number of login attempts per minute for one account from one address.
const ATTEMPTS_MAX: u64 = 20;

/// The maximum number of sessions per user. A further login ends the oldest session.
const SESSIONS_MAX: usize = 50;

/// The number of concurrent password verifications; `CONCURRENT_HASHES` is the number of concurrent
/// hashes of new passwords. Each takes 19 MiB and about 20 ms of CPU time. The limits are separate
/// so that a flood of registrations cannot block logins.
const CONCURRENT_VERIFICATIONS: usize = 2;
const CONCURRENT_HASHES: usize = 1;

/// The maximum number of password jobs in each of the two queues.
const QUEUED_JOBS_MAX: usize = 2_000;

/// The page size of the user list, passed to `ZSCAN` as `COUNT`.
const USERS_COUNT: usize = 100;

/// An authenticated session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Session {
    /// The user's name.
    pub user: Rc<str>,
    /// The hash of the token, which identifies the session in the cluster.
    pub digest: String,
    /// The expiry time.
    pub expires: Instant,
}

impl Session {
    /// Creates a session for `user` that expires after `left`.
    pub(crate) fn new(user: &str, token: &str, left: Duration) -> Session {
        // Cap the lifetime at a century, so that the addition cannot overflow.
        let left = left.min(Duration::from_secs(100 * 365 * 86_400));
        Session { user: user.into(), digest: digest(token), expires: Instant::now() + left }
    }
}

/// The password hasher. It runs on blocking threads, so that it does not stall request handling.
#[derive(Debug)]
pub(crate) struct Passwords {
    known: JobLimiter,
    new: JobLimiter,
    /// A dummy hash, verified for unknown accounts so that timing does not reveal whether an
    /// account exists.
    dummy_hash: String,
}

/// A concurrency limit for password hashing or verification. Jobs wait for a turn, and are rejected
/// as busy if `QUEUED_JOBS_MAX` jobs are already waiting or running.
#[derive(Debug)]
struct JobLimiter {
    turns: Semaphore,
    waiting: Semaphore,
}

impl JobLimiter {
    fn new(count: usize) -> JobLimiter {
        JobLimiter { turns: Semaphore::new(count), waiting: Semaphore::new(QUEUED_JOBS_MAX) }
    }
}

/// Returns the hash under which a token is stored.
fn digest(token: &str) -> String {
    BASE64_URL_SAFE_NO_PAD.encode(Sha256::digest(token))
}

/// Hashes a password with the parameters that
/// [OWASP](https://cheatsheetseries.owasp.org/cheatsheets/Password_Storage_Cheat_Sheet.html)
/// recommends: 19 MiB, two passes and one thread.
fn hash(password: &str) -> Result<String, ChatError> {
    let hash = Argon2::default().hash_password(password.as_bytes());
    hash.map(|hash| hash.to_string()).map_err(|_| ChatError::busy("cannot hash the password"))
}

impl Passwords {
    /// Creates the hasher and computes its dummy hash.
    pub(crate) fn new() -> Passwords {
        let dummy_hash = hash(&random()).unwrap_or_default();
        Passwords {
            known: JobLimiter::new(CONCURRENT_VERIFICATIONS),
            new: JobLimiter::new(CONCURRENT_HASHES),
            dummy_hash,
        }
    }

    async fn run<T: Send + 'static>(
        &self,
        turns: &JobLimiter,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ChatError> {
        let busy = || ChatError::busy("too many concurrent logins: try again in a moment");
        let _place = turns.waiting.try_acquire().map_err(|_| busy())?;
        let _turn = turns.turns.acquire().await.map_err(|_| busy())?;
        #[expect(
            clippy::disallowed_methods,
            reason = "password hashing is slow and shares no state"
        )]
        let looked = tokio::task::spawn_blocking(work);
        looked.await.map_err(|_| busy())
    }

    async fn hash(&self, password: String) -> Result<String, ChatError> {
        self.run(&self.new, move || hash(&password)).await?
    }

    async fn verify(&self, password: String, known: Option<String>) -> Result<bool, ChatError> {
        let (exists, known) = (known.is_some(), known.unwrap_or_else(|| self.dummy_hash.clone()));
        let verify = move || {
            let known = PasswordHash::new(&known);
            let verify = |known| Argon2::default().verify_password(password.as_bytes(), &known);
            known.is_ok_and(|known| verify(known).is_ok())
        };
        Ok(self.run(&self.known, verify).await? && exists)
    }
}

/// Appends the commands that start a session, and returns its token.
fn start_session(commands: &mut Pipeline, user: &str, seconds: u64) -> String {
    let token = random();
    let digest = digest(&token);
    commands.cmd("SET").arg(keys::session(&digest)).arg(user).arg("EX").arg(seconds).ignore();
    let at = crate::records::now();
    commands.cmd("ZADD").arg(keys::sessions_of(user)).arg(at).arg(digest).ignore();
    token
}

impl Links {
    /// Creates an account and starts a session that lasts `seconds`. Returns the user name and the
    /// token.
    pub(crate) async fn register(
        &self,
        passwords: &Passwords,
        name: &str,
        password: &str,
        seconds: u64,
    ) -> Result<(String, String), ChatError> {
        let password = names::password(password)?;
        let mut reads = pipe();
        reads.cmd("HMGET").arg(keys::user(name)).arg("password").arg("since");
        let (known,): (Vec<Option<String>>,) = self.query(ChatTable::Durable, &reads).await?;
        if known.iter().any(Option::is_some) {
            return Err(ChatError::already_exists("this name is taken"));
        }
        let (name, password) = (name.to_owned(), passwords.hash(password).await?);
        self.transact(&[keys::user(&name)], async |connection| {
            let mut reads = redis::cmd("HMGET");
            reads.arg(keys::user(&name)).arg("password").arg("since");
            let known: Vec<Option<String>> = reads.query_async(connection).await?;
            let mut commands = pipe();
            let token = start_session(&mut commands, &name, seconds);
            let answer = (name.clone(), token);
            match (&known[0], &known[1]) {
                // The salt is unique, so an identical hash means that an earlier attempt of this
                // call created the account.
                (Some(known), _) if *known == password => {
                    return Ok(Step::Commit(commands, answer));
                }
                // The name of a deleted account stays reserved, because its messages remain.
                (Some(_), _) | (_, Some(_)) => {
                    return Err(ChatError::already_exists("this name is taken").into());
                }
                _ => {}
            }
            let fields = [("password", password.as_str())];
            let since = crate::records::now();
            commands
                .cmd("HSET")
                .arg(keys::user(&name))
                .arg(&fields)
                .arg("since")
                .arg(since)
                .ignore();
            commands.cmd("ZADD").arg(keys::USERS).arg(0).arg(&name).ignore();
            Ok(Step::Commit(commands, answer))
        })
        .await
    }

    /// Verifies an account's password. Each call counts towards the limit on login attempts for
    /// this account and address. An unknown account gets the same error as a wrong password.
    async fn check_password(
        &self,
        passwords: &Passwords,
        (name, from): (&str, IpAddr),
        password: &str,
    ) -> Result<(), ChatError> {
        let mut reads = pipe();
        reads.cmd("INCR").arg(keys::attempts(name, from));
        reads.cmd("EXPIRE").arg(keys::attempts(name, from)).arg(60).arg("NX").ignore();
        reads.cmd("HGET").arg(keys::user(name)).arg("password");
        let (attempts, known): (u64, Option<String>) =
            self.query(ChatTable::Durable, &reads).await?;
        if attempts > ATTEMPTS_MAX {
            let text = "too many login attempts: wait for a minute";
            return Err(ChatError::rate_limited(text.into()));
        }
        let wrong = || ChatError::unauthorized("the name or the password is wrong");
        let password = names::password(password).map_err(|_| wrong())?;
        match passwords.verify(password, known).await? {
            true => Ok(()),
            false => Err(wrong()),
        }
    }

    /// Verifies the password and starts a session that lasts `seconds`, ending the oldest session
    /// if the user has `SESSIONS_MAX`. Returns the user name and the token.
    pub(crate) async fn log_in(
        &self,
        passwords: &Passwords,
        (name, from): (&str, IpAddr),
        password: &str,
        seconds: u64,
    ) -> Result<(String, String), ChatError> {
        self.check_password(passwords, (name, from), password).await?;
        let name = name.to_owned();
        self.transact(&[keys::user(&name), keys::sessions_of(&name)], async |connection| {
            let mut reads = pipe();
            reads.cmd("HEXISTS").arg(keys::user(&name)).arg("password");
            reads.cmd("ZRANGE").arg(keys::sessions_of(&name)).arg(0).arg(-SESSIONS_MAX_BACK);
            let (exists, old): (bool, Vec<String>) = reads.query_async(connection).await?;
            if !exists {
                return Err(ChatError::unauthorized("the account was deleted").into());
            }
            let mut commands = pipe();
            old.iter().for_each(|digest| end_session(&mut commands, &name, digest));
            let token = start_session(&mut commands, &name, seconds);
            Ok(Step::Commit(commands, (name.clone(), token)))
        })
        .await
    }

    /// Looks up the session for `token`. Fails as unauthorised if the session is unknown or has
    /// ended.
    pub(crate) async fn session(&self, token: &str) -> Result<Session, ChatError> {
        let key = keys::session(&digest(token));
        let mut reads = pipe();
        reads.cmd("GET").arg(&key).cmd("PTTL").arg(&key);
        let (user, left): (Option<String>, i64) = self.query(ChatTable::Durable, &reads).await?;
        let user =
            user.ok_or_else(|| ChatError::unauthorized("the session has ended: log in again"))?;
        Ok(Session::new(&user, token, Duration::from_millis(left.max(0) as u64)))
    }

    /// Returns, for each token digest, whether its session still exists.
    pub(crate) async fn sessions_exist(&self, digests: &[String]) -> Result<Vec<bool>, ChatError> {
        let mut reads = pipe();
        for digest in digests {
            reads.cmd("EXISTS").arg(keys::session(digest));
        }
        self.query(ChatTable::Durable, &reads).await
    }

    /// Ends a session, and notifies the chat servers so that they disconnect its clients.
    pub(crate) async fn log_out(&self, session: &Session) -> Result<ChatResponse, ChatError> {
        let mut commands = pipe();
        end_session(&mut commands, &session.user, &session.digest);
        commands.cmd("PUBLISH").arg(keys::user_channel(&session.user)).arg("session").ignore();
        self.query::<()>(ChatTable::Durable, &commands).await?;
        Ok(ChatResponse::Done {})
    }

    /// Verifies the password, then atomically deletes the account with all its sessions and room
    /// memberships. The user's messages remain, and the name stays reserved.
    pub(crate) async fn close_account(
        &self,
        passwords: &Passwords,
        (user, from): (&str, IpAddr),
        password: &str,
    ) -> Result<ChatResponse, ChatError> {
        self.check_password(passwords, (user, from), password).await?;
        let (rooms_of, talks_of) = (keys::rooms_of(user), keys::conversations_of(user));
        let sessions_of = keys::sessions_of(user);
        let watched = [keys::user(user), sessions_of.clone(), rooms_of.clone(), talks_of.clone()];
        self.transact(&watched, async |connection| {
            let mut reads = pipe();
            reads.cmd("HEXISTS").arg(keys::user(user)).arg("password");
            reads.cmd("ZRANGE").arg(keys::sessions_of(user)).arg(0).arg(-1);
            reads.cmd("SUNION").arg(&rooms_of).arg(&talks_of);
            let found: (bool, Vec<String>, Vec<String>) = reads.query_async(connection).await?;
            let (exists, sessions, my_rooms) = found;
            if !exists {
                return Ok(Step::Answer(ChatResponse::Done {}));
            }
            let mut commands = pipe();
            my_rooms.iter().for_each(|room| rooms::remove(&mut commands, room, user));
            for digest in &sessions {
                commands.cmd("DEL").arg(keys::session(digest)).ignore();
            }
            commands.cmd("DEL").arg(&sessions_of).arg(&rooms_of).arg(&talks_of).ignore();
            commands.cmd("HDEL").arg(keys::user(user)).arg("password").ignore();
            commands.cmd("ZREM").arg(keys::USERS).arg(user).ignore();
            commands.cmd("PUBLISH").arg(keys::user_channel(user)).arg("session").ignore();
            Ok(Step::Commit(commands, ChatResponse::Done {}))
        })
        .await
    }

    /// Returns one page of the users whose names match `pattern`.
    pub(crate) async fn users(
        &self,
        pattern: &str,
        cursor: u64,
    ) -> Result<ChatResponse, ChatError> {
        let pattern = if pattern.is_empty() { "*" } else { pattern };
        let mut reads = pipe();
        reads.cmd("ZSCAN").arg(keys::USERS).arg(cursor);
        reads.arg("MATCH").arg(pattern).arg("COUNT").arg(USERS_COUNT);
        let ((cursor, found),): ((u64, Vec<(String, f64)>),) =
            self.query(ChatTable::Durable, &reads).await?;
        Ok(ChatResponse::Users { users: found.into_iter().map(|(name, _)| name).collect(), cursor })
    }
}

/// The negated end index in `ZRANGE 0 -50`, which selects all but the 49 newest sessions.
const SESSIONS_MAX_BACK: i64 = SESSIONS_MAX as i64;

fn end_session(commands: &mut Pipeline, user: &str, digest: &str) {
    commands.cmd("DEL").arg(keys::session(digest)).ignore();
    commands.cmd("ZREM").arg(keys::sessions_of(user)).arg(digest).ignore();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn password_hashes_are_salted() {
        let (one, other) = (hash("correct horse").unwrap(), hash("correct horse").unwrap());
        assert!(one.starts_with("$argon2id$v=19$m=19456,t=2,p=1$"), "{one}");
        assert_ne!(one, other);
        assert!(!one.contains("horse"));
    }

    #[test]
    fn tokens_are_random_and_stored_as_digests() {
        let token = random();
        assert_eq!(token.len(), 22);
        assert_ne!(digest(&token), token);
        assert_ne!(random(), token);
    }
}
