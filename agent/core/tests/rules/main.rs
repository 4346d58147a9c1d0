//! Tests of the logic's rules. They need no other process, no clock and no network.

mod admin_rules;
mod alone;
mod codes;
mod commands;
mod forming_rules;
mod plan_rules;
mod services;
mod state_rules;
mod supervisor_rules;
