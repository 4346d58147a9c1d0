//! Compares the option `allow` of client.js, the address ranges that may reach the nodes, with the
//! provider's firewall. Asks for confirmation if a change would lock the user out.

use crate::{
    project::Project,
    terminal::{message::Failure, prompt::ask, text::plain},
};
use disco_model::{base::address_range::AddressRange, cluster::node::PORT};
use proto::v1;

/// How the address ranges that may reach the nodes' port differ from those in `allow`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AccessChanges {
    pub open: Vec<String>,
    pub close: Vec<String>,
    /// The sources that are not wanted, but keep their access because Disco may not remove them.
    pub unmanaged: Vec<String>,
    wanted: Vec<String>,
}

impl AccessChanges {
    /// Computes which ranges to open and close, so that the firewall admits the `allowed` ranges.
    ///
    /// The ranges that are open now come in two lists: Disco may close those in `removable`, but
    /// must leave those in `fixed`. Ranges are compared by value, because EC2 stores `10.0.0.5/8`
    /// as `10.0.0.0/8`.
    ///
    /// # Errors
    /// An allowed range is invalid.
    pub fn new(
        allowed: &[String],
        removable: &[String],
        fixed: &[String],
    ) -> Result<AccessChanges, Failure> {
        if let Some(invalid) = allowed.iter().find(|range| AddressRange::parse(range).is_none()) {
            return Err(Failure::error(format!("`{}` is not an address range", plain(invalid)))
                .hint("correct `allow` in client.js; a range looks like \"203.0.113.0/24\""));
        }
        let difference = |ranges: &[String], excluded: &[String]| {
            ranges.iter().filter(|range| !has_range(excluded, range)).cloned().collect()
        };
        Ok(AccessChanges {
            open: difference(allowed, &[removable, fixed].concat()),
            close: difference(removable, allowed),
            unmanaged: difference(fixed, allowed),
            wanted: allowed.to_vec(),
        })
    }

    /// Returns the changes as plan entries. Their sign `!` says that `disco apply` does not make
    /// them; only `disco bootstrap` does.
    pub fn lines(&self) -> Vec<v1::PlannedChange> {
        let plan_entry = |verb: &str, ranges: &[String]| {
            (!ranges.is_empty()).then(|| v1::PlannedChange {
                sign: "!".into(),
                subject: format!("port {PORT}/tcp"),
                detail: format!(
                    "`disco bootstrap` {verb} {}, as client.js says",
                    ranges.join(", ")
                ),
                ..Default::default()
            })
        };
        plan_entry("opens it to", &self.open)
            .into_iter()
            .chain(plan_entry("closes it to", &self.close))
            .collect()
    }

    /// Returns a warning that names the `unmanaged` sources, if there are any.
    pub fn warning_about_unmanaged_rules(&self) -> Option<String> {
        (!self.unmanaged.is_empty()).then(|| {
            format!(
                "warning: port {PORT} is also open to {}, which `allow` does not name; these rules \
                 are not marked as Disco's, so they stay until you remove them from the security \
                 group",
                plain(&self.unmanaged.join(", "))
            )
        })
    }

    /// The ranges to close through which `caller` has access now. If the caller's address is
    /// unknown, that may be any of them.
    pub fn ranges_to_close_that_admit(&self, caller: Option<&str>) -> Vec<String> {
        let admits = |range: &&String| caller.is_none_or(|caller| covers(range, caller));
        self.close.iter().filter(admits).cloned().collect()
    }

    fn leaves_access_to(&self, caller: &str) -> bool {
        self.wanted.iter().chain(&self.unmanaged).any(|range| covers(range, caller))
    }

    /// Asks the user for confirmation if the changes would lock out `caller`, the address of this
    /// machine (`None` if unknown). If the user agrees, the ranges that admit the caller go into
    /// [`Project::ranges_to_close_at_end`], and stay open until the bootstrap no longer needs the
    /// cluster.
    ///
    /// # Errors
    /// The user does not agree.
    pub async fn confirm(
        &self,
        project: &mut Project,
        caller: Option<&str>,
    ) -> Result<(), Failure> {
        if caller.is_some_and(|caller| self.leaves_access_to(caller)) {
            return Ok(());
        }
        let closed = self.ranges_to_close_that_admit(caller);
        if closed.is_empty() {
            return Ok(());
        }
        let effect = match caller {
            Some(caller) => format!("this machine ({caller}) can no longer reach the cluster"),
            None => "this machine, whose address is unknown, may lose its access".to_owned(),
        };
        let question =
            format!("With the new `allow`, {effect}. Close port {PORT} to {}?", closed.join(", "));
        if !ask(project.out, project.consent.yes, &question).await? {
            return Err(Failure::negative("nothing was changed").hint(
                "add this machine's address to `allow` in client.js, or confirm with --yes",
            ));
        }
        project.ranges_to_close_at_end = closed;
        Ok(())
    }
}

/// Whether `ranges` has this range, however it is written.
pub fn has_range(ranges: &[String], range: &str) -> bool {
    let parsed = AddressRange::parse(range);
    parsed.is_some() && ranges.iter().any(|known| AddressRange::parse(known) == parsed)
}

/// Whether `range` contains the address of `caller`, which is written like `203.0.113.7/32`.
fn covers(range: &str, caller: &str) -> bool {
    let both = AddressRange::parse(range).zip(AddressRange::parse(caller));
    both.is_some_and(|(range, caller)| range.contains(caller.first()))
}

/// Tells the user that the nodes' port is now `state` ("open" or "closed") to these ranges.
pub fn report(project: &Project, state: &str, ranges: &[String]) {
    if !ranges.is_empty() {
        project.progress.line(format!("port {PORT} is now {state} to {}", ranges.join(", ")));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(text: &str) -> Vec<String> {
        text.split_whitespace().map(String::from).collect()
    }

    #[test]
    fn only_removable_rules_are_closed_and_ranges_are_compared_by_value() {
        let changes = AccessChanges::new(
            &list("10.0.0.5/8 2001:DB8::/32 192.0.2.0/24 203.0.113.0/24"),
            &list("10.0.0.0/8 2001:db8::/32 198.51.100.0/24"),
            &list("192.0.2.0/24 198.18.0.1/32 sg-1"),
        );
        let AccessChanges { open, close, unmanaged: foreign, .. } =
            changes.expect("the ranges are valid");
        assert_eq!(
            [open, close, foreign],
            ["203.0.113.0/24", "198.51.100.0/24", "198.18.0.1/32 sg-1"].map(list)
        );
        assert!(AccessChanges::new(&list("10.0.0.256/32"), &[], &[]).is_err());
    }

    #[test]
    fn a_caller_keeps_access_through_a_wider_range_or_a_foreign_rule() {
        let caller = "192.0.2.7/32";
        for (wanted, fixed, keeps_access) in
            [("192.0.2.0/24", "", true), ("10.0.0.0/8", "0.0.0.0/0", true), ("::/0", "sg-1", false)]
        {
            let removable = list("192.0.2.7/32 198.51.100.0/24");
            let changes = AccessChanges::new(&list(wanted), &removable, &list(fixed));
            let changes = changes.expect("the ranges are valid");
            assert_eq!(changes.leaves_access_to(caller), keeps_access, "{wanted} {fixed}");
            assert_eq!(changes.ranges_to_close_that_admit(Some(caller)), [caller]);
            assert_eq!(changes.ranges_to_close_that_admit(None), removable);
        }
    }
}
