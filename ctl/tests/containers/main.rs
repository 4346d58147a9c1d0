//! Tests of `disco` with real clusters that run containers. They need root.

mod asleep;
mod compose;
mod copied;
mod first_call;
mod https;
mod killed_node;
mod linked;
mod pushed;
mod renewed;
mod stacks;
mod stored;
mod versions;
mod waits;
