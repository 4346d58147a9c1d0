//! Reacts to the signals that stop the daemon or reload its configuration.

use super::FAILED;
use crate::{
    daemon::{
        config::{Config, Invocation},
        process::{
            boot_record,
            signals::{Signal, Signals},
            telemetry,
        },
    },
    drivers::{api::History, images::Images, inbox::ReplicaHandle, programs::ProgramStore},
};
use disco_model::{cluster::node::OnStop, io::Input};
use disco_os::helpers;
use std::sync::Arc;

/// Handles the daemon's signals. The first stop signal begins a graceful shutdown, and a second one
/// exits at once. A reload signal (SIGHUP) rereads the configuration and reruns the projects'
/// scripts. `handle` leads to the node's decision logic, and `programs` keeps the daemon's binaries
/// for upgrades.
#[allow(
    clippy::disallowed_methods,
    reason = "`cancel_pending_restart` writes only during a trial, on a helper thread"
)]
pub(super) async fn handle_signals(
    signals: Signals,
    handle: ReplicaHandle,
    config: Config,
    programs: ProgramStore,
    images: Arc<Images>,
    history: Arc<History>,
) {
    let mut is_stopping = false;
    loop {
        match signals.next().await {
            // A second stop signal skips the graceful shutdown.
            Ok(Signal::Stop) if is_stopping => std::process::exit(i32::from(FAILED)),
            Ok(Signal::Stop) => {
                is_stopping = true;
                // An upgrade may have arranged for the daemon to execute another binary instead of
                // exiting, so cancel that. While a new binary is still being tested (`trial`),
                // cancelling writes to disk, and so needs a helper thread.
                let is_upgrading = programs.record().trial.is_some();
                if is_upgrading {
                    let programs = programs.clone();
                    helpers::unblock(move || programs.cancel_pending_restart()).await;
                } else {
                    programs.cancel_pending_restart();
                }
                // Record on disk that the daemon was asked to stop.
                boot_record::note_stop(config.data_dir.clone()).await;
                if config.on_stop == OnStop::Leave {
                    // This node leaves the Raft group when it stops, but it may have the only copy
                    // of a pushed image. Start a background check, which delays the shutdown while
                    // another manager still has to copy such an image.
                    images.watch_handover();
                }
                handle.report(Input::Shutdown);
                // Save the tasks' resource usage now, while they still run and can be measured. The
                // daemon may also be killed before it finishes stopping.
                history.clone().save().await;
            }
            Ok(Signal::Reload) => {
                let config = config.clone();
                // Read the configuration file on a helper thread. The path comes from the user and
                // may be a FIFO or an endless file. Reading such a file must not block the daemon.
                drop(helpers::unblock(move || reload(&config)));
                handle.report(Input::ReloadScript);
            }
            Err(error) => return log::error!("cannot read signals any more: {error}"),
        }
    }
}

/// Reads the configuration again, and applies its log filter. If anything else differs from
/// `at_start`, logs that this needs a restart.
fn reload(at_start: &Config) {
    match Config::parse(std::env::args_os().skip(1), |name| std::env::var_os(name)) {
        Ok(Invocation::Run(config)) => {
            telemetry::set_filter(config.log.clone());
            let same = Config { log: at_start.log.clone(), ..*config } == *at_start;
            log::info!(
                "the log filter was reloaded{}",
                if same { "" } else { "; other changes take effect at the next start" }
            );
        }
        Ok(_) => {}
        Err(error) => log::error!("the log filter was not reloaded: {error}"),
    }
}
