//! Assigns the Unix user ids (numbers) that services run as, on nodes that can start programs as
//! other users.
//!
//! All nodes use the same number for a service, so that the service's files keep their owner when
//! they are moved to another machine. A removed service keeps its number for a while, so that the
//! service still owns its files if it is declared again.

use crate::logic::{levels, state::State};
use disco_model::services::service::{USER_NUMBERS, service_of_one_off};
use minicbor::{Decode, Encode};
use std::collections::BTreeMap;

#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct ServiceUsers {
    #[n(0)]
    numbers: BTreeMap<String, u32>,
    /// The number that was assigned last.
    #[n(1)]
    last: u32,
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// The number of the user that tasks of this service run as; `None` until feature level 7 is
    /// allowed.
    pub fn user_of(&self, service: &str) -> Option<u32> {
        self.users.as_ref()?.numbers.get(service_of_one_off(service).unwrap_or(service)).copied()
    }
}

/// Frozen: replaying the log can call these methods.
impl State {
    /// Assigns a Unix user id to each declared service that has none. One-off tasks use the id of
    /// their service.
    pub(in crate::logic::state) fn assign_user_ids(&mut self) {
        // All managers must agree, so no ids are assigned until they all run a release that does
        // so.
        if !self.allows(levels::SERVICE_USERS) {
            return;
        }
        let users_max = self.capacity().service_users;
        let users = self.users.get_or_insert_default();
        for name in self.services.keys().filter(|name| service_of_one_off(name).is_none()) {
            if !users.numbers.contains_key(name) {
                users.evict_removed_service_if_full(users_max, |name| {
                    self.services.contains_key(name)
                });
                users.last = users.next_free_id();
                users.numbers.insert(name.clone(), users.last);
            }
        }
    }
}

impl ServiceUsers {
    /// The next number that is free. There are many more numbers than services, so a number is used
    /// again only after a long time.
    fn next_free_id(&self) -> u32 {
        let following = |number: u32| {
            if USER_NUMBERS.contains(&(number + 1)) { number + 1 } else { *USER_NUMBERS.start() }
        };
        let mut number = following(self.last);
        while self.numbers.values().any(|taken| *taken == number) {
            number = following(number);
        }
        number
    }

    /// Frees an entry if `users_max` services have user ids, by forgetting the removed service with
    /// the lowest id. `exists` says whether a service is still declared.
    fn evict_removed_service_if_full(&mut self, users_max: usize, exists: impl Fn(&str) -> bool) {
        if self.numbers.len() < users_max {
            return;
        }
        let removed = self
            .numbers
            .iter()
            .filter(|(name, _)| !exists(name))
            .min_by_key(|(_, number)| **number);
        if let Some(name) = removed.map(|(name, _)| name.clone()) {
            self.numbers.remove(&name);
        }
    }
}
