//! Where a proxy keeps its [`StateFile`], and the task that keeps the file up to date.

use std::ffi::OsString;
use std::net::SocketAddr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Component, Path, PathBuf};
use std::sync::Weak;
use std::time::Duration;

use ringway_backends::{DamagedStateFile, OwnerChanges, StateFile};
use ringway_config::ProxyConfig;
use ringway_proxy::FailoverNeed;
use ringway_reason::finding::{Code, Finding, Subject};
use xxhash_rust::xxh3::xxh3_64;

use super::pools;
use super::tables::Tables;

/// Pause between two looks at the sizes of the tables, and before a failed write is repeated.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);

/// What tells a proxy from the others of its user, from one start to the next.
#[derive(Clone, Copy)]
pub(crate) enum ProxyIdentity<'a> {
    /// The path of its configuration file.
    File(&'a Path),
    /// The address for clients of a proxy without a file.
    Listener(SocketAddr),
}

/// Reads the state of a proxy's last run.
///
/// # Errors
/// The file is damaged.
pub(crate) fn open(identity: ProxyIdentity<'_>) -> Result<StateFile, DamagedStateFile> {
    let Some(name) = file_name(identity) else { return Ok(StateFile::default()) };
    let path = directory(|name| std::env::var_os(name), std::env::home_dir()).join(name);
    tracing::info!(path = %path.display(), "the state file keeps committed lists and the sizes of tables");
    StateFile::open(path)
}

/// Records the sizes of the tables and writes the file, until the tables are gone.
pub(super) async fn keep_saved(state: StateFile, tables: Weak<Tables>) {
    loop {
        tokio::time::sleep(SAVE_INTERVAL).await;
        match tables.upgrade() {
            Some(tables) => tables.record_rows(),
            None => return,
        }
        state.save().await;
    }
}

/// Keeps a route from giving failover to a pool that has run without it. That takes `failover: true` in the pool.
///
/// # Errors
/// One route needs failover, and another one relies on the committed owners.
pub(super) fn keep_committed_lists(state: &StateFile, config: &mut ProxyConfig) -> Result<(), String> {
    let of_backends = config.backends.iter_mut().map(|list| (None, list));
    let http_pools = config.pools.iter_mut().filter(|(_, pool)| pool.redis.is_none());
    let of_pools = http_pools.map(|(name, pool)| (Some(name.as_str()), &mut pool.backends));
    for (pool, list) in of_backends.chain(of_pools) {
        let section = pool.map_or_else(|| "backends".to_owned(), pools::section);
        if list.is_failover_stated || state.list(&section).is_none() {
            continue;
        }
        match config.proxy.routing.failover_need(pool) {
            // The keys may return, as after a time of maintenance.
            FailoverNeed::NoKeys => list.owner_changes = OwnerChanges::ByCommit,
            FailoverNeed::Needed { route, setting, is_shared: true } => {
                return Err(format!(
                    "`{section}` has run without failover, and `{setting}` of the route `{route}` would turn it on for all \
                     its routes; give that route a pool of its own if the backends store data, or else write `failover: true`"
                ));
            }
            FailoverNeed::Needed { .. } | FailoverNeed::Undecided => {}
        }
    }
    Ok(())
}

/// The sections of the lists whose owners change only by a commit, and whose first list is yet to come.
pub(super) fn sections_without_committed_list(state: &StateFile, config: &ProxyConfig) -> Vec<String> {
    let of_backends = config.backends.iter().map(|list| ("backends".to_owned(), list));
    let of_pools = config.pools.iter().map(|(name, pool)| (pools::section(name), &pool.backends));
    let with_commits =
        of_backends.chain(of_pools).filter(|(_, list)| list.owner_changes == OwnerChanges::ByCommit);
    with_commits.map(|(section, _)| section).filter(|section| state.list(section).is_none()).collect()
}

/// The warning about a file that lacks the latest changes.
pub(super) fn finding(state: &StateFile) -> Option<Finding> {
    let fault = format!(
        "{}; the next start would not know the committed lists and the sizes of tables",
        state.problem()?
    );
    let remedy = "make the directory writable, or name another one in the variable STATE_DIRECTORY";
    Some(Finding::warning(Code::StateNotSaved, Subject::Process, fault, remedy))
}

/// systemd's state directory, or else that of the user by the XDG Base Directory Specification.
fn directory(variable: impl Fn(&str) -> Option<OsString>, home: Option<PathBuf>) -> PathBuf {
    let path_in =
        |name| std::env::split_paths(&variable(name)?).next().filter(|path| !path.as_os_str().is_empty());
    if let Some(directory) = path_in("STATE_DIRECTORY") {
        return directory;
    }
    match (path_in("XDG_STATE_HOME"), home) {
        (Some(states), _) => states.join("ringway"),
        (None, Some(home)) => home.join(".local/state/ringway"),
        (None, None) => PathBuf::from("/var/lib/ringway"),
    }
}

/// `None` for a listener on a port that the system chooses: no later start is the same proxy.
fn file_name(identity: ProxyIdentity<'_>) -> Option<String> {
    let (stem, hash) = match identity {
        ProxyIdentity::File(path) => {
            (path.file_stem()?.to_string_lossy(), xxh3_64(normalized(path).as_os_str().as_bytes()))
        }
        ProxyIdentity::Listener(address) if address.port() == 0 => return None,
        ProxyIdentity::Listener(address) => ("to".into(), xxh3_64(address.to_string().as_bytes())),
    };
    Some(format!("{stem}-{hash:016x}.json"))
}

/// The absolute path without `..`. Symbolic links stay, because deployments change their targets.
fn normalized(path: &Path) -> PathBuf {
    let mut normalized = PathBuf::new();
    for part in std::path::absolute(path).unwrap_or_else(|_| path.to_owned()).components() {
        if part == Component::ParentDir {
            normalized.pop();
        } else {
            normalized.push(part);
        }
    }
    normalized
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_directory_is_that_of_systemd_or_else_that_of_the_user() {
        let of = |variables: &[(&str, &str)]| {
            let variable = |name: &str| Some(variables.iter().find(|it| it.0 == name)?.1.into());
            directory(variable, Some("/home/ann".into()))
        };
        assert_eq!(
            of(&[("STATE_DIRECTORY", "/var/lib/a:/var/lib/b"), ("XDG_STATE_HOME", "/x")]),
            Path::new("/var/lib/a")
        );
        assert_eq!(of(&[("STATE_DIRECTORY", ""), ("XDG_STATE_HOME", "/x")]), Path::new("/x/ringway"));
        assert_eq!(of(&[("XDG_STATE_HOME", "")]), Path::new("/home/ann/.local/state/ringway"));
    }

    #[test]
    fn every_spelling_of_a_path_has_one_state_file_and_other_proxies_have_others() {
        let of_file = |path: &str| file_name(ProxyIdentity::File(Path::new(path))).unwrap();
        let of_listener = |address: &str| file_name(ProxyIdentity::Listener(address.parse().unwrap()));
        let name = of_file("/etc/ringway/proxy.yaml");
        for spelling in ["/etc//ringway/./proxy.yaml", "/etc/ringway/../ringway/proxy.yaml"] {
            assert_eq!(of_file(spelling), name, "{spelling}");
        }
        assert_ne!(of_file("/srv/ringway/proxy.yaml"), name);
        assert_ne!(of_listener("127.0.0.1:8080"), of_listener("127.0.0.1:8082"));
        assert_eq!(of_listener("127.0.0.1:0"), None);
    }
}
