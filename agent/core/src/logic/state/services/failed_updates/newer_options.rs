//! Keeps an upgrade of Disco from changing the specs of deployed services.
//!
//! `allows(levels::X)` keeps a newer rule off until the whole cluster runs a release that has it.

use crate::logic::{levels, state::State};
use disco_model::{projects::script::ModuleSet, services::service::ServiceSpec};

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Clears the options of `spec` that Disco did not have yet when the project was deployed.
    ///
    /// Suppose that a user deploys a project, and later upgrades Disco. The new release runs the
    /// stored script again, and fills in options that the old one did not know. The changed spec
    /// would restart the service, so those options are cleared.
    ///
    /// `applied_version` is the record of that deploy. Without one, the options that the cluster
    /// supports now are kept.
    pub fn clear_options_newer_than_version(
        &self,
        applied_version: Option<&ModuleSet>,
        spec: &mut ServiceSpec,
    ) {
        // Find the feature level at which the deploy was made. The oldest releases recorded none,
        // and `None` is less than any number.
        let deploy_release = match applied_version {
            Some(version) => version.feature_level,
            None => Some(self.feature_level()),
        };
        // `predates(levels::X)` is true if the deploy is older than the release X. Each release is
        // named after one of its features, which need not be the option that is cleared here.
        let predates = |release: u32| deploy_release < Some(release);

        // `shares_data` and `written_rollback` need a recent deploy, and also an upgraded cluster.
        let is_from_oldest_release = deploy_release.is_none();
        if is_from_oldest_release || !self.allows(levels::FAILED_UPDATES) {
            // Forget that the user wrote `order: "start-first"` for a service with volumes.
            spec.update.shares_data = None;
            // Forget that the user wrote the option `rollback`.
            spec.update.written_rollback = None;
        }
        if predates(levels::DECLARED_SIGTERM) {
            spec.declares_sigterm = None;
        }
        if let Some(container) = &mut spec.container {
            container.clear_options_added_after(deploy_release.unwrap_or(0));
        }
        if predates(levels::MEASURED_MEMORY) {
            // Forget that the user wrote `order: "start-first"` for a service without volumes.
            spec.update.written_start_first = None;
        }
        if predates(levels::LATE_UPDATES) {
            spec.update.written_default_deadline = None;
        }
        // Earlier releases ignored Compose's placement constraint `node.hostname`.
        if predates(levels::TIES) && spec.is_from_compose() {
            clear_node_hostname_constraint(spec);
        }
        if predates(levels::AUTO_RESTART) {
            spec.restart.is_auto = None;
        }
        if let Some(public) = &mut spec.public {
            // Only a plan needs this list, and it is never stored.
            public.inherited.clear();
            if predates(levels::PATH_PREFIXES) {
                public.routes.iter_mut().flatten().for_each(|it| it.options.is_prefix = None);
            }
        }
        // Of the two fields for `start-first` above, keep only the one that fits this service.
        clear_inapplicable_start_first(spec);
    }
}

/// Removes the placement options of a Compose service if they come only from a `node.hostname`
/// constraint, which earlier releases ignored. They stay if either of the other two options is set.
fn clear_node_hostname_constraint(spec: &mut ServiceSpec) {
    spec.placement.take_if(|placement| !placement.at_most_one && placement.on_each_node.is_empty());
}

/// Clears the field for `order: "start-first"` that does not apply to this service. The option is
/// stored in `shares_data` for a stateful service, whose old and new task then share their data,
/// and in `written_start_first` for a stateless one.
fn clear_inapplicable_start_first(spec: &mut ServiceSpec) {
    let is_stateful = spec.stateful_mounts().next().is_some();
    if is_stateful {
        spec.update.written_start_first = None;
    } else {
        spec.update.shares_data = None;
    }
}
