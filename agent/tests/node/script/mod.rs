//! Tests correct and faulty scripts in the real executor process: what the user sees, and whether
//! the next script still works.

mod cluster;
mod correct_scripts;
mod harmful_scripts;
mod like_node;
mod mistakes;
mod outside;
mod session;
mod types;
mod values;
