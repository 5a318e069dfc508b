//! What a row says, and the order of changes.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

/// Order of changes within one source: etcd's revision, the position in the log of ringway's store, or a counter for
/// files. The second number orders changes with the same first one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Version(pub u64, pub u64);

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.0, self.1)
    }
}

impl FromStr for Version {
    type Err = TargetError;

    fn from_str(text: &str) -> Result<Self, TargetError> {
        let numbers = text.split_once('.').and_then(|(a, b)| Some(Self(a.parse().ok()?, b.parse().ok()?)));
        numbers.ok_or_else(|| TargetError(format!("`{text}` is no version: write `7.0`")))
    }
}

/// What a row says about its key. The text form is the same in files, in etcd and in ringway's store.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Target {
    /// `pod-2`: the key lives in this pool.
    Pool(String),
    /// `=shop-812`: the key is another name of this key, and lives where that key lives.
    SameAs(String),
    /// `hold`: requests wait. With a move: `hold FROM TO MILLIS MOVER`.
    Hold(Option<Move>),
}

/// A move of a key to another pool, while its requests wait.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Move {
    /// The pool that has the key's data.
    pub from: String,
    /// The pool that gets the data.
    pub to: String,
    /// How long requests may wait. Range 1 ms – 1 h.
    pub limit: Duration,
    /// The id of the move: its name, a `.`, and a random number. No two holds have the same id.
    pub mover: String,
}

/// Longest [`Move::limit`].
pub(crate) const HOLD_MAX: Duration = Duration::from_secs(3_600);

const HOLD: &str = "hold";

/// A text that is no target. The message names the cause and the remedy.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct TargetError(pub(crate) String);

impl Target {
    /// The pool, if the row names one.
    #[must_use]
    pub fn pool(&self) -> Option<&str> {
        if let Self::Pool(name) = self { Some(name) } else { None }
    }

    /// The move, if the row is on hold for one.
    #[must_use]
    pub fn into_move(self) -> Option<Move> {
        if let Self::Hold(change) = self { change } else { None }
    }
}

impl Move {
    /// The name that the operator gave the move.
    #[must_use]
    pub fn name(&self) -> &str {
        self.mover.rsplit_once('.').map_or(&self.mover, |(name, _)| name)
    }
}

impl FromStr for Target {
    type Err = TargetError;

    fn from_str(text: &str) -> Result<Self, TargetError> {
        if let Some(key) = text.strip_prefix('=') {
            return match key {
                "" => Err(TargetError("`=` needs the other name of the key, as in `=shop-812`".into())),
                key => Ok(Self::SameAs(key.to_owned())),
            };
        }
        match text.split_once(' ') {
            None if text == HOLD => Ok(Self::Hold(None)),
            None => pool_name(text).map(Self::Pool),
            Some((HOLD, fields)) => fields.parse().map(Some).map(Self::Hold),
            Some(_) => Err(TargetError(format!("`{}` is no name of a pool", crate::shown(text.as_bytes())))),
        }
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Pool(name) => f.write_str(name),
            Self::SameAs(key) => write!(f, "={key}"),
            Self::Hold(None) => f.write_str(HOLD),
            Self::Hold(Some(change)) => write!(f, "{HOLD} {change}"),
        }
    }
}

impl FromStr for Move {
    type Err = TargetError;

    fn from_str(text: &str) -> Result<Self, TargetError> {
        let fields: Vec<&str> = text.split(' ').collect();
        let [from, to, millis, mover] = fields[..] else {
            return Err(TargetError("a hold for a move is `hold FROM TO MILLIS MOVER`".into()));
        };
        let limit = millis.parse().map(Duration::from_millis).ok();
        let limit = limit.filter(|limit| !limit.is_zero() && *limit <= HOLD_MAX).ok_or_else(|| {
            TargetError(format!(
                "the time of a hold is a number of milliseconds up to {}",
                HOLD_MAX.as_millis()
            ))
        })?;
        let (from, to) = (pool_name(from)?, pool_name(to)?);
        if mover.is_empty() {
            return Err(TargetError("a hold for a move ends with the id of the move".into()));
        }
        Ok(Self { from, to, limit, mover: mover.to_owned() })
    }
}

impl fmt::Display for Move {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { from, to, limit, mover } = self;
        write!(f, "{from} {to} {} {mover}", limit.as_millis())
    }
}

/// Checks the characters of a pool's name. Whether there is such a pool is known elsewhere.
fn pool_name(text: &str) -> Result<String, TargetError> {
    let is_name = |c: char| !c.is_control() && !c.is_whitespace();
    match text {
        "" => Err(TargetError("no pool is named".into())),
        text if text.chars().all(is_name) => Ok(text.to_owned()),
        text => Err(TargetError(format!("`{}` is no name of a pool", crate::shown(text.as_bytes())))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_target_survives_a_text_round_trip() {
        let change = Move {
            from: "pod-1".into(),
            to: "pod-7".into(),
            limit: Duration::from_millis(5_000),
            mover: "0a1b".into(),
        };
        for (text, target) in [
            ("pod-2", Target::Pool("pod-2".into())),
            ("=shop-812", Target::SameAs("shop-812".into())),
            ("= a b", Target::SameAs(" a b".into())),
            ("hold", Target::Hold(None)),
            ("hold pod-1 pod-7 5000 0a1b", Target::Hold(Some(change))),
        ] {
            assert_eq!(text.parse(), Ok(target.clone()), "{text}");
            assert_eq!(target.to_string(), text);
        }
    }

    #[test]
    fn invalid_table_target_is_refused_with_its_cause() {
        for (text, cause) in [
            ("", "no pool is named"),
            ("=", "other name"),
            ("pod 2", "`pod 2` is no name of a pool"),
            ("pod\u{a0}2", "no name of a pool"),
            ("hold pod-1", "hold FROM TO MILLIS MOVER"),
            ("hold a b 0 m", "milliseconds up to 3600000"),
            ("hold a b 3600001 m", "milliseconds"),
            ("hold a b -1 m", "milliseconds"),
            ("hold a b 5 ", "id of the move"),
            ("hold  b 5 m", "no pool is named"),
        ] {
            let error = text.parse::<Target>().unwrap_err().to_string();
            assert!(error.contains(cause), "{text}: {error}");
        }
    }

    #[test]
    fn table_version_2_0_is_newer_than_1_9() {
        assert!(Version(1, 9) < Version(2, 0) && Version(2, 0) < Version(2, 1));
        assert_eq!("2.1".parse(), Ok(Version(2, 1)));
        assert!("2".parse::<Version>().is_err());
    }
}
