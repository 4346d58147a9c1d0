//! Manages the security group rules that let users reach the nodes' API port.
//!
//! The option `allow` in client.js lists the permitted address ranges. Without it, each `disco
//! bootstrap` adds a rule for the user's current address. Such rules accumulate, because only the
//! user can tell which old addresses are still in use.

use super::{AwsRecord, allowed_ranges, failed, notes::AwsOptions, of_folder, provider};
use crate::{
    cluster::identity::own_name,
    folder::context::Context,
    project::{
        Project,
        access::{AccessChanges, has_range, report},
        options::Options,
    },
    terminal::{message::Failure, out::now_ms, prompt, text::plain},
};
use disco_model::{base::units::utc, cluster::node::PORT};
use disco_provider::{
    AwsProvider, ProviderError,
    aws::{parameter, site::PortAccess},
};
use std::io::{IsTerminal as _, stdin};

/// AWS's default quota of inbound IPv4 rules in a security group.
const RULES_QUOTA: usize = 60;
/// From this many rules on, `disco` offers to remove some. The rest of the quota is needed for port
/// 22 and the ports of public services.
const RULES_MANY: usize = 50;
const EVERYBODY: [&str; 2] = ["0.0.0.0/0", "::/0"];
/// The origin of the rules for devices, which `allow` does not close.
const FOR_DEVICES: &str = "for devices";
const MAKE_ROOM: &str = "`disco bootstrap` on a terminal, without --yes, offers to remove Disco's \
    own rules; remove others with `aws ec2 revoke-security-group-ingress`";

/// Adds rules to the security `group` that let the address `ranges` reach the nodes' port. Each
/// rule records who added it and when, which also marks it as Disco's.
pub(super) fn open(aws: &AwsProvider, group: &str, ranges: &[String]) -> Result<(), Failure> {
    let origin = format!("added by {} at {}", own_name(), utc(now_ms()));
    aws.open_port(group, ranges, &origin).map_err(|error| {
        let is_full = matches!(&error, ProviderError::Cloud { source, .. }
            if source.code().is_some_and(|code| code.as_str() == "RulesPerSecurityGroupLimitExceeded"));
        let failure = failed(format!("cannot open the nodes' port to {}", ranges.join(", ")))(error);
        if is_full { failure.hint(format!("{group} is full: {MAKE_ROOM}")) } else { failure }
    })
}

/// Removes the rules of the security `group` that let the address `ranges` reach the nodes' port,
/// and reports that.
fn close(
    project: &Project,
    aws: &AwsProvider,
    group: &str,
    ranges: &[String],
) -> Result<(), Failure> {
    let error_title = format!("port {PORT} may still be open to {}", ranges.join(", "));
    aws.close_port(group, ranges).map_err(failed(error_title))?;
    report(project, "closed", ranges);
    Ok(())
}

/// Whether no rule lets all addresses reach the nodes' port.
pub(super) fn is_closed_to_devices(context: &Context) -> Result<bool, Failure> {
    let Some((aws, record)) = of_folder(context)? else { return Ok(false) };
    let Some(group) = record.parameters.get(parameter::GROUP) else { return Ok(false) };
    let admitted = read_access(&aws, group)?.unwrap_or_default().admitted;
    // Disco's other rules do not count, because a change of `allow` closes them.
    let stays = |origin: Option<&str>| origin.is_none_or(|origin| origin == FOR_DEVICES);
    Ok(!admitted.iter().any(|rule| rule.source == EVERYBODY[0] && stays(rule.origin.as_deref())))
}

pub(super) fn open_to_devices(context: &Context) -> Result<(), Failure> {
    let Some((aws, record)) = of_folder(context)? else { return Ok(()) };
    let Some(group) = record.parameters.get(parameter::GROUP) else { return Ok(()) };
    let what = format!("cannot open port {PORT} for devices");
    // An existing rule would keep its description, so replace those that `allow` has made.
    let admitted = read_access(&aws, group)?.unwrap_or_default().admitted.into_iter();
    let replaced = admitted.filter(|it| it.origin.is_some() && EVERYBODY.contains(&&*it.source));
    let replaced = Vec::from_iter(replaced.map(|rule| rule.source));
    aws.close_port(group, &replaced).map_err(failed(what.clone()))?;
    aws.open_port(group, &EVERYBODY.map(String::from), FOR_DEVICES).map_err(failed(what))
}

fn read_access(aws: &AwsProvider, group: &str) -> Result<Option<PortAccess>, Failure> {
    aws.port_access(group).map_err(failed("cannot find out who may reach the nodes' port"))
}

/// Returns how `disco bootstrap` would change who may reach the nodes' port, given the option
/// `allow` in client.js. Changes nothing.
pub(super) fn plan(context: &Context, options: &Options) -> Result<AccessChanges, Failure> {
    let (Some((aws, mut record)), Some(aws_options)) =
        (of_folder(context)?, options.of_provider::<AwsOptions>())
    else {
        return Ok(AccessChanges::default());
    };
    record.set_allow(aws_options.allow);
    Ok(changes(&aws, &record)?.map(|(_, changes)| changes).unwrap_or_default())
}

/// Compares the security group's rules for the nodes' port with the option `allow` in `record`.
/// Returns the group's id and the differences, or `None` if there is nothing to compare.
///
/// Disco marks the rules that it creates, and may close a marked rule if `allow` is set. Earlier
/// releases left no mark. So Disco also closes the ranges that the user has removed from `allow`,
/// which `record.former_allow` lists.
fn changes(
    aws: &AwsProvider,
    record: &AwsRecord,
) -> Result<Option<(String, AccessChanges)>, Failure> {
    let has_allow = !record.allow.is_empty();
    let Some(group) = record.parameters.get(parameter::GROUP) else { return Ok(None) };
    if !has_allow && record.former_allow.is_empty() {
        return Ok(None);
    }
    let access = read_access(aws, group)?.ok_or_else(|| {
        Failure::negative("cannot compare `allow` with the firewall")
            .because(format!("EC2 does not list security group {group}"))
            .hint("use the credentials of the cluster's account; if the group is new, try again")
    })?;

    // Sort the currently open ranges by whether Disco may close them.
    let (mut removable, mut unmanaged) = (Vec::new(), Vec::new());
    let mut for_devices = Vec::new();
    for rule in access.admitted {
        if rule.origin.as_deref() == Some(FOR_DEVICES) {
            for_devices.push(rule.source.clone());
            unmanaged.push(rule.source);
            continue;
        }
        // `origin` is the mark, which says who added the rule, and when.
        let is_marked_by_disco = rule.origin.is_some();
        let was_removed_from_allow = has_range(&record.former_allow, &rule.source);
        if was_removed_from_allow || (has_allow && is_marked_by_disco) {
            removable.push(rule.source);
        } else {
            unmanaged.push(rule.source);
        }
    }
    let mut changes = AccessChanges::new(&allowed_ranges(aws, record)?, &removable, &unmanaged)?;
    changes.unmanaged.retain(|range| !for_devices.contains(range));
    // The user gets a warning about `unmanaged`: open ranges that `allow` does not list and that
    // Disco may not close. Without `allow`, there is nothing to warn about.
    if !has_allow {
        changes.unmanaged.clear();
    }
    Ok(Some((group.clone(), changes)))
}

/// Makes the security group's rules for the nodes' port match `allow` in client.js.
///
/// `previous` is the folder's record from before this command. It is restored if the needed changes
/// cannot be determined, or if they would lock the user out and the user does not confirm that.
pub(super) async fn reconcile_firewall(
    project: &mut Project,
    previous: &AwsRecord,
) -> Result<(), Failure> {
    let aws = provider(project)?;
    let context = project.context.clone();
    let record = AwsRecord::read(&context)?;
    let roll_back = |failure: Failure| match previous.write(&context) {
        Ok(()) => failure,
        Err(write_failure) => write_failure,
    };
    let Some((group, changes)) = changes(&aws, &record).map_err(roll_back)? else { return Ok(()) };
    // Ask for confirmation if the changes would lock out `caller`, the user's public address. If
    // the user agrees, `confirm` adds the user's ranges to `project.ranges_to_close_at_end`.
    let caller = if changes.close.is_empty() { None } else { aws.own_address().ok() };
    changes.confirm(project, caller.as_deref()).await.map_err(roll_back)?;

    // Close other people's ranges before opening new ones, because a group has a limited number of
    // rules. The user's own ranges stay open for now, so that the user never loses access midway.
    let caller_ranges = changes.ranges_to_close_that_admit(caller.as_deref());
    let other_ranges: Vec<_> =
        changes.close.iter().filter(|it| !caller_ranges.contains(it)).cloned().collect();
    close(project, &aws, &group, &other_ranges)?;
    open(&aws, &group, &changes.open)?;
    report(project, "open", &changes.open);
    changes.warning_about_unmanaged_rules().inspect(|warning| project.progress.line(warning));

    // Now close the user's old ranges. If no new range admits the user, postpone that until the end
    // of the bootstrap, which still needs access.
    let is_closing_postponed = !project.ranges_to_close_at_end.is_empty();
    if is_closing_postponed {
        return Ok(());
    }
    close_remaining_ranges(project, &caller_ranges)
}

/// Closes the last `ranges` that `allow` no longer names, and forgets the former `allow`.
pub(super) fn close_remaining_ranges(
    project: &mut Project,
    ranges: &[String],
) -> Result<(), Failure> {
    let aws = provider(project)?;
    if let Some(group) = AwsRecord::read(&project.context)?.parameters.get(parameter::GROUP) {
        close(project, &aws, group, ranges)?;
    }
    AwsRecord::change(&project.context, |record| record.former_allow.clear()).map(drop)
}

/// Allows the machine that runs `disco` to connect to the nodes' port. That machine's address may
/// have changed since the cluster was created.
pub(super) async fn let_us_in(project: &mut Project) -> Result<(), Failure> {
    let aws = provider(project)?;
    let record = AwsRecord::read(&project.context)?;
    let Some(group) = record.parameters.get(parameter::GROUP) else { return Ok(()) };
    let access = read_access(&aws, group)?.unwrap_or_default();
    let admitted: Vec<_> = access.admitted.iter().map(|rule| rule.source.clone()).collect();
    let mut missing = allowed_ranges(&aws, &record)?;
    missing.retain(|range| !has_range(&admitted, range));
    if missing.is_empty() {
        return Ok(());
    }

    // Without `allow`, a rule is added for each new address, so offer to remove old ones before the
    // group reaches its quota.
    if record.allow.is_empty() && access.ipv4_rule_count >= RULES_MANY {
        let unused = ask_for_unused(project, group, &access).await?;
        close(project, &aws, group, &unused)?;
    }
    open(&aws, group, &missing)?;
    report(project, "open", &missing);
    Ok(())
}

/// Lists Disco's own rules, and returns the ranges that the user chooses to remove. `--yes` chooses
/// none, because an old address may be the one from which CI deploys.
async fn ask_for_unused(
    project: &Project,
    group: &str,
    access: &PortAccess,
) -> Result<Vec<String>, Failure> {
    let out = project.out;
    out.say(format!(
        "warning: security group {group} has {} rules, and AWS allows {RULES_QUOTA} by default",
        access.ipv4_rule_count
    ));
    let (mut disco_ranges, mut unmarked) = (Vec::new(), Vec::new());
    for rule in access.admitted.iter().filter(|it| it.origin.as_deref() != Some(FOR_DEVICES)) {
        let Some(origin) = &rule.origin else {
            unmarked.push(rule.source.as_str());
            continue;
        };
        disco_ranges.push(rule.source.clone());
        out.say(plain(&format!("{:4}  {:18}  {origin}", disco_ranges.len(), rule.source)));
    }
    if !unmarked.is_empty() {
        out.say(plain(&format!("not marked as Disco's: {}", unmarked.join(", "))));
    }

    if disco_ranges.is_empty() || project.consent.yes || !stdin().is_terminal() {
        out.say(MAKE_ROOM);
        return Ok(Vec::new());
    }
    let question = "Which rules are no longer needed? An old address may still be that of CI. Type \
                    their numbers, or nothing to keep all:";
    loop {
        match chosen(&disco_ranges, &prompt::line(out, question).await?) {
            Some(ranges) => return Ok(ranges),
            None => out.say(format!("type numbers from 1 to {}, like `1 3 4`", disco_ranges.len())),
        }
    }
}

/// Returns the items whose numbers, counted from 1, are in `answer`. `None`: the answer is invalid.
fn chosen(items: &[String], answer: &str) -> Option<Vec<String>> {
    let numbers = answer.split([' ', ',']).filter(|word| !word.is_empty());
    numbers.map(|word| items.get(word.parse::<usize>().ok()?.checked_sub(1)?).cloned()).collect()
}
