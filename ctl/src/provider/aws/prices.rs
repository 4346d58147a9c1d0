//! Approximate prices, so that `disco plan` can tell the user what a cluster will cost. Amazon's
//! bill may differ.
//!
//! The prices are in US dollars, for on-demand Linux instances in us-east-1, as published in June
//! 2025 (aws.amazon.com/ec2/pricing, "On-Demand", and aws.amazon.com/ebs/pricing,
//! aws.amazon.com/vpc/pricing). Most other regions cost more.

use disco_provider::aws::site::{DISK_GIB, INSTANCE_TYPE, MachineChoice, is_burstable};
use sigv4_ec2::CpuCredits;

const AS_OF: &str = "us-east-1, June 2025";
const HOURS_A_MONTH: f64 = 730.0;
/// The price of one public IPv4 address for an hour, attached or not.
const ADDRESS_AN_HOUR: f64 = 0.005;
/// The price of one GiB of a gp3 disk for a month.
const GIB_A_MONTH: f64 = 0.08;

const AN_HOUR: [(&str, f64); 17] = [
    ("t4g.nano", 0.0042),
    ("t4g.micro", 0.0084),
    ("t4g.small", 0.0168),
    ("t4g.medium", 0.0336),
    ("t4g.large", 0.0672),
    ("t3.nano", 0.0052),
    ("t3.micro", 0.0104),
    ("t3.small", 0.0208),
    ("t3.medium", 0.0416),
    ("t3a.nano", 0.0047),
    ("t3a.micro", 0.0094),
    ("t3a.small", 0.0188),
    ("t3a.medium", 0.0376),
    ("c7g.medium", 0.0363),
    ("m7g.medium", 0.0408),
    ("c7g.large", 0.0725),
    ("m7g.large", 0.0816),
];

/// The price of one machine for a month; `None` for a type that is not in the table.
fn machine(kind: &str) -> Option<f64> {
    AN_HOUR.iter().find(|(name, _)| *name == kind).map(|(_, price)| price * HOURS_A_MONTH)
}

fn disk(gib: u32) -> f64 {
    f64::from(gib) * GIB_A_MONTH
}

fn address() -> f64 {
    ADDRESS_AN_HOUR * HOURS_A_MONTH
}

/// Returns the highest monthly charge for CPU credits, in dollars, for one burstable machine in
/// `unlimited` mode. That charge is reached if the machine is always busy. Returns `None` for an
/// unknown instance type.
fn most_for_credits(instance_type: &str) -> Option<f64> {
    let (family, size) = instance_type.split_once('.')?;
    // The price in dollars of one vCPU-hour above the baseline.
    let cpu_an_hour = match family {
        "t4g" => 0.04,
        "t3" | "t3a" => 0.05,
        _ => return None,
    };
    // The baseline is the part of each vCPU that the price includes.
    let (cpus, baseline) = match size {
        "nano" => (2.0, 0.05),
        "micro" => (2.0, 0.1),
        "small" | "medium" => (2.0, 0.2),
        "large" => (2.0, 0.3),
        "xlarge" => (4.0, 0.4),
        "2xlarge" => (8.0, 0.4),
        _ => return None,
    };
    Some(cpus * (1.0 - baseline) * cpu_an_hour * HOURS_A_MONTH)
}

/// Describes the most that CPU credits can add to the monthly cost of `nodes` machines. Returns
/// `None` if they cost nothing, because the type is not burstable or the mode is `standard`, which
/// is the default only for T2.
fn credits(instance_type: &str, mode: Option<CpuCredits>, nodes: u32) -> Option<String> {
    let default_mode =
        if instance_type.starts_with("t2.") { CpuCredits::Standard } else { CpuCredits::Unlimited };
    if !is_burstable(instance_type) || mode.unwrap_or(default_mode) == CpuCredits::Standard {
        return None;
    }
    let amount = most_for_credits(instance_type).map_or("an unknown amount".into(), |price| {
        format!("up to ${:.2} a month", price * f64::from(nodes))
    });
    Some(format!("CPU credits add {amount} if the machines are busy"))
}

/// Describes the monthly cost of `nodes` machines, each with a disk of `gib` GiB and a public
/// address. Returns `None` if the type's price is unknown.
pub fn sum(instance_type: &str, gib: u32, mode: Option<CpuCredits>, nodes: u32) -> Option<String> {
    let credits =
        credits(instance_type, mode, nodes).map(|text| format!("; {text}")).unwrap_or_default();
    Some(format!(
        "about ${:.2} a month ({instance_type}, on demand; prices of {AS_OF}){credits}",
        (machine(instance_type)? + disk(gib) + address()) * f64::from(nodes)
    ))
}

/// Returns the estimated monthly bill for `nodes` machines of this `choice`, with one line for each
/// item and the total, in US dollars.
pub fn bill(choice: &MachineChoice, nodes: u32) -> String {
    let instance_type = choice.instance_type.as_deref().unwrap_or(INSTANCE_TYPE);
    let gib = choice.disk_gib.unwrap_or(DISK_GIB);
    let machines = machine(instance_type).map(|price| price * f64::from(nodes));
    let disks = disk(gib) * f64::from(nodes);
    let addresses = address() * f64::from(nodes);
    let pricing = if choice.spot { "spot, at most" } else { "on demand" };
    let machine_price =
        machines.map_or("price unknown".to_owned(), |price| format!("${price:.2} a month"));
    let qualifier = machines.map_or("more than ".to_owned(), |_| "about ".to_owned());
    // Burstable types may cost extra. `text` then reads like "CPU credits add up to $50.00 a month
    // if the machines are busy".
    let credits = match credits(instance_type, choice.cpu_credits, nodes) {
        Some(text) => format!(
            "  {text}; `cpu_credits: \"standard\"` in `start_instance` slows them down instead\n"
        ),
        None if is_burstable(instance_type) => {
            "  CPU credits add nothing: a machine that stays busy is slowed down\n".into()
        }
        None => String::new(),
    };
    // A volume with the option `disk` is on an EBS disk of its own, and outlives its machine.
    let spot = if choice.spot {
        "  AWS may reclaim a spot machine at any time, which deletes its volumes without `disk`\n"
    } else {
        ""
    };
    format!(
        // One `+` line each for the machines, disks, addresses and free resources, then the total
        // after `=`, and then the remarks.
        "+ {nodes} x {instance_type}, {pricing}: {machine_price}\n+ {nodes} x disk of {gib} GiB, encrypted: \
         ${disks:.2} a month\n+ {nodes} x public IPv4 address, one of which is the cluster's own: \
         ${addresses:.2} a month\n+ key pair, security group, role: free\n= {qualifier}${:.2} a \
         month\n{credits}{spot}  prices of {AS_OF}, on demand, without traffic; Amazon's bill may \
         differ\n",
        machines.unwrap_or(0.0) + disks + addresses
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_plan_names_what_cpu_credits_can_add() {
        for (kind, cpu_credits, added) in [
            ("t4g.micro", None, Some("up to $105.12 a month")),
            ("t3.nano", Some(CpuCredits::Unlimited), Some("up to $138.70 a month")),
            ("t4g.micro", Some(CpuCredits::Standard), Some("nothing")),
            ("t2.micro", Some(CpuCredits::Unlimited), Some("an unknown amount")),
            ("c7g.large", None, None),
        ] {
            let instance_type = Some(kind.into());
            let text = bill(&MachineChoice { instance_type, cpu_credits, ..Default::default() }, 2);
            let line = format!("CPU credits add {}", added.unwrap_or_default());
            assert_eq!(text.contains(&line), added.is_some(), "{text}");
        }
        assert!(sum(INSTANCE_TYPE, DISK_GIB, None, 1).is_some_and(|sum| sum.contains("$52.56")));
    }

    #[test]
    fn the_price_of_three_small_machines_is_shown() {
        let text = bill(&MachineChoice::default(), 3);
        assert!(text.contains("+ 3 x t4g.micro, on demand: $18.40 a month"), "{text}");
        assert!(text.contains("= about $31.27 a month\n"), "{text}");
        assert!(
            sum(INSTANCE_TYPE, DISK_GIB, None, 3)
                .is_some_and(|sum| sum.starts_with("about $31.27 a month"))
        );
        let unknown =
            MachineChoice { instance_type: Some("u7i.12tb".into()), ..MachineChoice::default() };
        let text = bill(&unknown, 1);
        assert!(text.contains("price unknown") && text.contains("= more than $"), "{text}");
    }
}
