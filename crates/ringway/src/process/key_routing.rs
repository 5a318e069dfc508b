//! The settings that decide where a key is stored, besides lists and rows: a route's `key`, and a table's lookup and
//! `unlisted`. If a pool has no failover, a file that replaces such a setting is refused until it has `confirm:`.
//!
//! | the file | result |
//! |---|---|
//! | adds a setting | it is remembered |
//! | lacks a setting, as during maintenance | that setting stays remembered |
//! | changes a key of a pool with failover, or with one committed backend | the new key is remembered |
//! | lacks a remembered setting of a pool, table or route, and has a new one there | refused |
//! | lacks a remembered pool or table, and has a new one with the same key | refused, because that may be a rename |

mod text;

use std::collections::{BTreeMap, BTreeSet};

use ringway_backends::{KeyRouting, OwnerChanges, StateFile};
use ringway_config::ProxyConfig;
use ringway_proxy::PoolByKey;
use xxhash_rust::xxh3::xxh3_64;

use super::pools;

/// What a configuration says about the places of keys.
#[derive(Debug, Default)]
pub(super) struct DesiredKeyRouting {
    /// The settings of each pool without failover, and of each table and route that can lead to such a pool.
    guarded: KeyRouting,
    /// The sections whose former settings do not matter: the other pools and tables, and all with one committed backend.
    free: BTreeSet<String>,
    /// The value of `confirm`.
    confirmed_digest: Option<String>,
}

impl DesiredKeyRouting {
    pub(super) fn of(config: &ProxyConfig, state: &StateFile) -> Self {
        let mut desired = Self { confirmed_digest: config.confirmed_digest.clone(), ..Self::default() };
        if let Some(backends) = &config.backends {
            desired.add_section("backends".to_owned(), backends.owner_changes != OwnerChanges::AtOnce);
        }
        let mut guarded_pools = Vec::new();
        for (name, pool) in &config.pools {
            let is_guarded = pool.backends.owner_changes != OwnerChanges::AtOnce;
            desired.add_section(pools::section(name), is_guarded);
            if is_guarded {
                guarded_pools.push(name.as_str());
            }
        }
        for (name, table) in &config.tables {
            let section = table_section(name);
            desired.add_section(section.clone(), !guarded_pools.is_empty());
            desired.add_settings(&section, text::of_table(table));
        }
        let routing = &config.proxy.routing;
        for route in &routing.routes {
            let policy = &route.policy;
            if policy.has_answer() {
                continue;
            }
            let section = match (&policy.pool_by_key, &policy.pool) {
                (Some(PoolByKey::Table(table)), _) => table_section(table),
                (Some(PoolByKey::Pattern(pattern)), _) => {
                    let section = pools::section(&pattern.to_string());
                    desired.add_section(section.clone(), guarded_pools.iter().any(|pool| pattern.fits(pool)));
                    section
                }
                (None, Some(pool)) => pools::section(pool),
                (None, None) => "backends".to_owned(),
            };
            // The pool's other routes may keep the former key, or have the new one already.
            let route_section = text::route_section(route);
            if desired.guarded.contains_key(&section) {
                desired.guarded.entry(route_section.clone()).or_default().extend(text::of_route(route));
            }
            if state.list(&section).is_some_and(|list| list.layout.backends.len() == 1) {
                desired.free.extend([section.clone(), route_section]);
            }
            desired.add_settings(&section, text::of_route(route));
        }
        desired
    }

    /// What the proxy must remember once this configuration is in use.
    ///
    /// # Errors
    /// The configuration may move keys, and does not confirm that. The message has the line to write.
    pub(super) fn follow(self, mut remembered: KeyRouting) -> Result<KeyRouting, String> {
        remembered
            .retain(|section, _| !text::is_route_section(section) || self.guarded.contains_key(section));
        for section in &self.free {
            remembered.entry(section.clone()).and_modify(BTreeSet::clear);
        }
        let changes = self.changes_since(&remembered);
        if !changes.is_empty() {
            let digest = self.digest();
            if self.confirmed_digest.as_ref() != Some(&digest) {
                return Err(format!(
                    "keys would move, and their data would not: {}. Take the change back. Or write `confirm: {digest}` at \
                     the top of the file, once each value is where the new settings look for it. Caches need `failover: true`",
                    changes.join("; ")
                ));
            }
            remembered.clear();
        }
        for (section, settings) in self.guarded {
            remembered.entry(section).or_default().extend(settings);
        }
        Ok(remembered)
    }

    fn add_section(&mut self, section: String, is_guarded: bool) {
        if is_guarded {
            self.guarded.entry(section).or_default();
        } else {
            self.free.insert(section);
        }
    }

    fn add_settings(&mut self, section: &str, settings: Vec<String>) {
        if let Some(guarded) = self.guarded.get_mut(section) {
            guarded.extend(settings);
        }
    }

    /// A clause for each section whose keys may get other places.
    fn changes_since(&self, remembered: &KeyRouting) -> Vec<String> {
        let gone = remembered.iter().filter(|(section, _)| !self.guarded.contains_key(*section));
        let gone_by_setting: BTreeMap<_, _> = gone
            .flat_map(|(section, settings)| settings.iter().map(move |setting| (setting, section)))
            .collect();
        let mut changes = Vec::new();
        for (section, settings) in &self.guarded {
            if let Some(before) = remembered.get(section) {
                let removed = before.difference(settings).next();
                let added = settings.difference(before).next();
                if let (Some(removed), Some(added)) = (removed, added) {
                    changes.push(format!("`{section}` gets `{added}` in place of `{removed}`"));
                }
                continue;
            }
            if text::is_route_section(section) {
                continue;
            }
            let mut keys = settings.iter().filter(|setting| text::is_key(setting));
            if let Some(gone) = keys.find_map(|key| gone_by_setting.get(key)) {
                changes.push(format!(
                    "`{section}` replaces `{gone}`, and no commit would guard its first backends or rows"
                ));
            }
        }
        changes
    }

    /// Equal settings have the same digest in all proxies.
    fn digest(&self) -> String {
        let text = serde_json::to_vec(&self.guarded).expect("all keys are strings");
        format!("keys-{:016x}", xxh3_64(&text))
    }
}

fn table_section(name: &str) -> String {
    format!("tables.{name}")
}

#[cfg(test)]
mod tests;
