//! The keys of the cluster's keyring: which members have them, and the orders that rotate them.
//!
//! Invariant: no response, log line, event or error contains a key, or any part of a body that may contain one.

use std::str::FromStr;

use hyper::StatusCode;
use ringway_member::{Key, KeyHolder, KeyId, KeyOrder, KeyRefusal, KeyringView, KeysOrdered};
use serde::{Deserialize, Serialize};

use super::answer::AdminRefusal;
use super::{AdminSources, orders};

/// Describes the body of a request to install a key. The refusal of an invalid body shows this text, because it must
/// not quote the received body.
const INSTALL_BODY_HINT: &str = "send {\"key\": \"64 hex digits, or base64\"}, and \"force\": true to go on although members \
                            may be left behind";
/// The consequence of forcing an order. Several refusals end with this text.
const FORCE_HINT: &str = "--force ({\"force\": true}) goes on without them: then copy another member's keyring file by hand to \
                     each member that misses the change, and restart it";

/// `/v1/keys`: the keyring, as the responding member has it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeysView {
    /// The id of the responding member.
    pub asked: String,
    /// The version of the keyring in use; 0 for a keyring file that was written by hand.
    pub version: u64,
    /// A newer version that this member is writing to its disk.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub coming: Option<u64>,
    /// All keys. The first one encrypts, and all of them decrypt.
    pub keys: Vec<KeyView>,
    /// All members that are alive or may come back, ascending by id.
    pub members: Vec<KeyMemberView>,
}

/// One key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyView {
    /// The key's id, which reveals nothing about the key.
    pub id: String,
    /// Whether messages are encrypted with this key.
    pub in_use: bool,
    /// The number of members that have the key on disk.
    pub on_disk: u64,
    /// The members that have not confirmed that the key is on their disk.
    pub missing: Vec<String>,
}

/// The keys on the disk of a member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyMemberView {
    /// The member's id.
    pub id: String,
    /// Whether the member is alive or suspected.
    pub living: bool,
    /// Whether the member's disk has exactly the keys in use, in the same order.
    pub confirmed: bool,
    /// The version of the keyring on the member's disk; `None` if the member has not reported one.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub version: Option<u64>,
    /// The ids of the keys on the member's disk. The first key encrypts.
    pub keys: Vec<String>,
}

impl KeysView {
    /// The members whose disks do not have exactly these keys. If `living` is set, only live members.
    pub fn unconfirmed(&self, living: bool) -> Vec<&str> {
        let asked = self.members.iter().filter(|member| member.living || !living);
        asked.filter(|member| !member.confirmed).map(|member| member.id.as_str()).collect()
    }
}

/// An accepted change of the keyring.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeysOrderView {
    /// The new version of the keyring.
    pub version: u64,
    /// The ids of the new keyring's keys. The first key encrypts.
    pub keys: Vec<String>,
    /// Members that may miss a forced change.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub left_behind: Vec<String>,
}

/// The body of a request to install a key. The type has no `Debug`, because it contains the key.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct InstallRequest {
    /// The key, as the keyring file has it.
    pub key: String,
    /// Whether to go on although members have not confirmed the last change.
    #[serde(default)]
    pub force: bool,
}

/// The body of the other orders, which may be empty.
#[derive(Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KeyRequest {
    /// Whether to go on although members have not confirmed the last change.
    #[serde(default)]
    pub force: bool,
}

/// A change of an installed key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyVerb {
    /// Encrypt with the key.
    Use,
    /// Remove the key from the keyring.
    Remove,
}

impl KeyVerb {
    /// The word for this change in paths and messages.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Use => "use",
            Self::Remove => "remove",
        }
    }
}

/// The keyring of this member.
///
/// # Errors
/// This member has no keyring.
pub(super) fn show(sources: &AdminSources) -> Result<KeysView, AdminRefusal> {
    let view = sources.view();
    orders::member(sources)?;
    let ring = view.keyring.as_ref().ok_or_else(|| refusal(&KeyRefusal::NoKeyring))?;
    Ok(KeysView { asked: sources.id.clone(), ..keys_view(ring) })
}

fn keys_view(ring: &KeyringView) -> KeysView {
    let keys = ring.marks.iter().enumerate().map(|(at, mark)| {
        let holds = |holder: &&KeyHolder| holder.kept.as_ref().is_some_and(|kept| kept.holds(*mark));
        let missing = ring.holders.iter().filter(|holder| !holds(holder));
        KeyView {
            id: mark.id().to_string(),
            in_use: at == 0,
            on_disk: ring.holders.iter().filter(holds).count() as u64,
            missing: missing.map(|holder| holder.id.clone()).collect(),
        }
    });
    let members = ring.holders.iter().map(|holder| {
        let marks = holder.kept.iter().flat_map(|kept| &kept.marks);
        KeyMemberView {
            id: holder.id.clone(),
            living: holder.living,
            confirmed: holder.has(&ring.marks),
            version: holder.kept.as_ref().map(|kept| kept.version),
            keys: marks.map(|mark| mark.id().to_string()).collect(),
        }
    });
    KeysView {
        asked: String::new(),
        version: ring.version,
        coming: ring.coming,
        keys: keys.collect(),
        members: members.collect(),
    }
}

/// Installs the key in a request's body.
///
/// # Errors
/// The reason for the refusal. In that case, nothing was sent to other members.
pub(super) async fn install(
    sources: &AdminSources,
    body: &[u8],
    by: &str,
) -> Result<KeysOrderView, AdminRefusal> {
    // Drop the parser's error, because it may quote the key.
    let request: InstallRequest = serde_json::from_slice(body).map_err(|_| {
        AdminRefusal::bad_request("bad_body", "the body has the wrong format", INSTALL_BODY_HINT)
    })?;
    let key = Key::parse(request.key.trim()).map_err(|_| {
        let what = "the key is not 32 bytes in hex (64 digits) or base64 (43 or 44 characters)";
        AdminRefusal::bad_request("bad_key", what, "make one with `openssl rand -hex 32`")
    })?;
    spread_key_order(sources, KeyOrder::Install(key), request.force, by).await
}

/// Uses or removes an installed key.
///
/// # Errors
/// The reason for the refusal. In that case, nothing was sent to other members.
pub(super) async fn order(
    sources: &AdminSources,
    id: &str,
    verb: KeyVerb,
    body: &[u8],
    by: &str,
) -> Result<KeysOrderView, AdminRefusal> {
    let request = if body.is_empty() { Ok(KeyRequest::default()) } else { serde_json::from_slice(body) };
    let request = request.map_err(|_| {
        AdminRefusal::bad_request(
            "bad_body",
            "the body has the wrong format",
            "send nothing, or {\"force\": true}",
        )
    })?;
    let id = KeyId::from_str(id)
        .map_err(|error| AdminRefusal::bad_request("bad_id", error, "`ringway keys` shows the ids"))?;
    let order = match verb {
        KeyVerb::Use => KeyOrder::Use(id),
        KeyVerb::Remove => KeyOrder::Remove(id),
    };
    spread_key_order(sources, order, request.force, by).await
}

async fn spread_key_order(
    sources: &AdminSources,
    order: KeyOrder,
    force: bool,
    by: &str,
) -> Result<KeysOrderView, AdminRefusal> {
    let action = match order {
        KeyOrder::Install(_) => "install",
        KeyOrder::Use(_) => "use",
        KeyOrder::Remove(_) => "remove",
    };
    let key = order.key();
    let outcome = orders::member(sources)?.order_keys(order, force).await.ok_or_else(|| AdminRefusal {
        status: StatusCode::SERVICE_UNAVAILABLE,
        ..AdminRefusal::conflict("stopping", "this process is stopping", "ask another member")
    })?;
    let KeysOrdered { version, keys, left_behind } = outcome.map_err(|refused| refusal(&refused))?;
    let left_behind_names = left_behind.join(", ");
    if left_behind.is_empty() {
        tracing::info!(%key, version, by, "admin command: keys {action}");
    } else {
        tracing::warn!(%key, version, by, left_behind = left_behind_names, "admin command, forced: keys {action}");
    }
    let text = match left_behind.is_empty() {
        true => format!("{action}, in version {version} of the keyring, by {by}"),
        false => format!(
            "{action}, in version {version} of the keyring, forced without {left_behind_names}, by {by}"
        ),
    };
    sources.events.add("keys_ordered", format!("key {key}"), text);
    Ok(KeysOrderView { version, keys: keys.iter().map(ToString::to_string).collect(), left_behind })
}

/// The refusal with its next step.
fn refusal(key_refusal: &KeyRefusal) -> AdminRefusal {
    let detail = key_refusal.to_string();
    let conflict = |reason, next: String| AdminRefusal::conflict(reason, detail.clone(), next);
    match key_refusal {
        KeyRefusal::NoKeyring => conflict(
            "no_keyring",
            "make a key with `openssl rand -hex 32`, put it into a file on every member, name the file in \
             `gossip.keyring_file`, and restart them all: turning encryption on or off takes a restart"
                .to_owned(),
        ),
        KeyRefusal::AcceptsPlain => conflict(
            "accepts_plain",
            "remove `gossip.accept_plain` from every member's file, and restart them one after the other"
                .to_owned(),
        ),
        KeyRefusal::NotReady => conflict("not_ready", "ask again once its /readyz says ready".to_owned()),
        KeyRefusal::Newer { .. } => conflict(
            "newer_keyring",
            "look at `ringway keys`, and repeat the command if it still makes sense".to_owned(),
        ),
        KeyRefusal::TooMany => {
            conflict("keyring_full", "remove one that is not in use: `ringway keys remove ID`".to_owned())
        }
        KeyRefusal::Installed { id } => conflict(
            "key_installed",
            format!("use it: `ringway keys use {id}`; `ringway keys` shows which members have it"),
        ),
        KeyRefusal::SameName { .. } => {
            conflict("same_name", "make another key with `openssl rand -hex 32`".to_owned())
        }
        KeyRefusal::Unknown { .. } => AdminRefusal {
            status: StatusCode::NOT_FOUND,
            ..conflict("unknown_key", "`ringway keys` shows the keys; `install` adds one".to_owned())
        },
        KeyRefusal::UsedAlready { .. } => conflict("used_already", "nothing need be done".to_owned()),
        KeyRefusal::InUse { .. } => {
            conflict("key_in_use", "use another one first: `ringway keys use ID`".to_owned())
        }
        KeyRefusal::KeysDiffer { .. } => conflict(
            "keys_differ",
            format!(
                "give every member the same keys first: install theirs here (`ringway keys install --file FILE`), or \
                 send this command to one of them; {FORCE_HINT}"
            ),
        ),
        KeyRefusal::NotEverywhere { .. } => conflict(
            "not_confirmed",
            format!(
                "ask again in some seconds; `ringway keys` shows which members are missing, and a member that cannot \
                 write its file says so in its log; {FORCE_HINT}"
            ),
        ),
        KeyRefusal::StillNeeded { .. } => conflict(
            "still_needed",
            format!(
                "start them and let them catch up, which takes seconds; remove a dead node for good with `ringway evict ID`; \
                 a dead router is forgotten after `gossip.forget_after`; {FORCE_HINT}"
            ),
        ),
        KeyRefusal::NotSpread(_) => conflict("not_spread", "see the log of this member".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use ringway_control::KeptKeys;
    use ringway_member::KeyMark;

    use super::*;

    #[test]
    fn gossip_key_view_lists_the_members_that_lack_a_key() {
        let [old, new] = [KeyMark(0xa1b2 << 48), KeyMark(0xc3d4 << 48)];
        let holder = |id: &str, living, kept: Option<Vec<KeyMark>>| KeyHolder {
            id: id.to_owned(),
            living,
            kept: kept.map(|marks| KeptKeys { version: 2, marks }),
        };
        let holders = vec![
            holder("n1", true, Some(vec![new, old])),
            holder("n2", true, Some(vec![old])),
            holder("n3", false, None),
        ];
        let ring = KeyringView { version: 2, coming: None, marks: vec![new, old], kept_here: true, holders };
        let view = keys_view(&ring);
        let rows: Vec<_> = view
            .keys
            .iter()
            .map(|key| (key.id.as_str(), key.in_use, key.on_disk, key.missing.join(",")))
            .collect();
        assert_eq!(rows, [("c3d4", true, 1, "n2,n3".to_owned()), ("a1b2", false, 2, "n3".to_owned())]);
        assert_eq!((view.unconfirmed(true), view.unconfirmed(false)), (vec!["n2"], vec!["n2", "n3"]));
        assert_eq!(view.members[1].keys, ["a1b2"]);
    }

    #[test]
    fn refused_gossip_key_command_names_a_next_step() {
        let members = vec!["n3".to_owned()];
        let id = KeyId(7);
        for refused in [
            KeyRefusal::NoKeyring,
            KeyRefusal::AcceptsPlain,
            KeyRefusal::NotReady,
            KeyRefusal::Newer { version: 3 },
            KeyRefusal::TooMany,
            KeyRefusal::Installed { id },
            KeyRefusal::SameName { id },
            KeyRefusal::Unknown { id, known: vec![id] },
            KeyRefusal::UsedAlready { id },
            KeyRefusal::InUse { id },
            KeyRefusal::KeysDiffer { members: members.clone() },
            KeyRefusal::NotEverywhere { id, members: members.clone() },
            KeyRefusal::StillNeeded { id, members },
            KeyRefusal::NotSpread("the table is full".to_owned()),
        ] {
            let admin_refusal = refusal(&refused);
            assert!(!admin_refusal.next.is_empty() && !admin_refusal.detail.is_empty(), "{refused:?}");
        }
    }
}
