//! Failovers from backups: the restore, the standbys that prepare it, and the migrations and
//! restarts after it.

pub(in crate::logic::state) mod on_loss;
mod reruns;
mod restarts;
mod standbys;
