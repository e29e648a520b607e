//! Stores the [claims](crate::claims) as numbered objects, each of which is created only if its name is free.

use crate::claims::Claims;
use crate::error::{BackupError, Result};
use crate::repository::{META_FOLDER, Repository};
use crate::timers::LIST_INTERVAL;
use ringway_runtime::MutexExt;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use tokio::time::Instant;

const PREFIX: &str = "claims-";

/// The latest record that a node has read.
#[derive(Clone, Default)]
pub(crate) struct Register {
    pub(crate) claims: Arc<Claims>,
    /// The highest number in use.
    number: u64,
    /// Whether the store has lost or damaged the object of these claims.
    pub(crate) is_lost: bool,
    listed_at: Option<Instant>,
}

fn name(number: u64) -> String {
    format!("{META_FOLDER}/{PREFIX}{number:012}")
}

impl Repository {
    /// Returns the claims as last read.
    pub(crate) fn claims(&self) -> Arc<Claims> {
        self.register.locked().claims.clone()
    }

    /// Returns a number that changes whenever another claim begins to write. `None` until the claims have been read.
    pub fn term(&self) -> Option<u64> {
        let register = self.register.locked();
        register.listed_at.map(|_| register.claims.term())
    }

    /// Checks the repository if that has not happened yet. A bucket without a repository is empty.
    pub async fn open(&self) -> Result<()> {
        let has_read = self.register.locked().listed_at.is_some();
        if has_read { Ok(()) } else { self.poll_register().await.map(drop) }
    }

    /// Returns the latest record. Takes one request if the record has not changed.
    pub(crate) async fn poll_register(&self) -> Result<Register> {
        let known = self.register.locked().clone();
        let polling = async {
            match known.listed_at {
                None => match self.read_format().await {
                    Ok(_) | Err(BackupError::NoRepository) => {}
                    Err(error) => return Err(error),
                },
                Some(time) if time.elapsed() < LIST_INTERVAL => {
                    match self.read_claims(known.number + 1).await {
                        Err(BackupError::Missing(_)) => return Ok(known),
                        Ok(_) | Err(BackupError::Damaged(_)) => {}
                        Err(error) => return Err(error),
                    }
                }
                Some(_) => {}
            }
            self.read_register().await
        };
        let polled = polling.await;
        self.is_reachable.store(polled.is_ok(), Relaxed);
        polled
    }

    pub(crate) async fn read_register(&self) -> Result<Register> {
        let known = self.register.locked().clone();
        let mut numbers = BTreeSet::new();
        let parse = |name: &str| name.strip_prefix(PREFIX)?.parse::<u64>().ok();
        self.list_dated(META_FOLDER, |name, _| numbers.extend(parse(name))).await?;

        let number = numbers.last().map_or(known.number, |last| known.number.max(*last));
        let mut read = Register { number, is_lost: number > 0, listed_at: Some(Instant::now()), ..known };
        for candidate in numbers.range(known.number..).rev().copied() {
            match self.read_claims(candidate).await {
                Ok(claims) => {
                    (read.claims, read.is_lost) = (claims.into(), candidate < number);
                    break;
                }
                Err(error) if error.is_damage() => {}
                Err(error) => return Err(error),
            }
        }
        Ok(self.remember(read))
    }

    /// Writes the record that follows `previous`. Fails with [`BackupError::Conflict`] if another node was faster.
    pub(crate) async fn write_register(&self, previous: &Register, claims: Claims) -> Result<()> {
        let number = previous.number + 1;
        let mut object = Vec::new();
        self.keys.seal_trailer(&name(number), &serde_json::to_string(&claims).expect("JSON"), &mut object);
        self.bucket.create(&name(number), object.into()).await?;
        self.remember(Register { claims: claims.into(), number, is_lost: false, ..previous.clone() });
        Ok(())
    }

    async fn read_claims(&self, number: u64) -> Result<Claims> {
        let name = name(number);
        let json: Option<String> = self.keys.open_trailer(&name, &self.bucket.get(&name, None).await?);
        serde_json::from_str(&json.ok_or(BackupError::Damaged(name))?).map_err(|_| BackupError::LaterFormat)
    }

    /// Keeps the later of `read` and a record that another task has read meanwhile.
    fn remember(&self, read: Register) -> Register {
        let mut known = self.register.locked();
        if read.number >= known.number {
            *known = read;
        }
        known.clone()
    }
}
