//! Tests cluster.js on real nodes: the tests upload it over the control socket, and the leader runs
//! it.

mod correct_scripts;
mod faulty_scripts;
mod projects;
mod rig;
mod secrets;
