//! Facts about machines: types, spot prices, health, and the console.

use super::{instances::PAGE_SIZE, refuse_empty};
use crate::{
    Architecture, Client, Error, Filter, InstanceState, reply::Element, retry::Idempotency,
    time::parse_rfc3339,
};
use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
use std::time::SystemTime;

/// A machine type.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InstanceType {
    /// For example `t4g.micro`.
    pub name: String,
    /// The architectures that it can run.
    pub architectures: Vec<Architecture>,
    /// The number of processors visible to the operating system.
    pub cpus: u32,
    /// Its memory in MiB.
    pub memory_mib: u64,
    /// Whether it can be a spot instance.
    pub has_spot: bool,
    /// Whether it belongs to the free tier.
    pub is_free_tier: bool,
}

/// The health of an instance (EC2 API Reference, `InstanceStatus`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InstanceStatus {
    /// `i-…`
    pub id: String,
    /// Its state.
    pub state: Option<InstanceState>,
    /// The health of the instance's operating system: `ok`, `impaired`, `initializing`,
    /// `insufficient-data`.
    pub instance: String,
    /// The health of the host, with the same possible values as `instance`.
    pub system: String,
    /// Events that Amazon has scheduled: `instance-retirement`, `system-reboot` …
    pub events: Vec<String>,
}

/// The current price of a spot instance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SpotPrice {
    /// For example `t4g.micro`.
    pub instance_type: String,
    /// For example `eu-central-1b`.
    pub zone: String,
    /// US dollars an hour, as EC2 writes it: `0.002500`.
    pub price: String,
    /// When this price took effect.
    pub since: Option<SystemTime>,
}

impl Client {
    /// Looks up instance types by name. Names are required, because the full list is megabytes
    /// long.
    ///
    /// # Errors
    /// [`crate::ErrorCode::InstanceTypeInvalid`] if a type is not offered in this region.
    pub fn describe_instance_types(&self, names: &[String]) -> Result<Vec<InstanceType>, Error> {
        refuse_empty("DescribeInstanceTypes", "types", names)?;
        let mut form = self.form("DescribeInstanceTypes");
        form.list("InstanceType", names);
        let mut found = Vec::new();
        self.pages(&form, None, |page| {
            found.extend(page.each("instanceTypeSet", instance_type)?);
            Ok(())
        })?;
        Ok(found)
    }

    /// Lists the zones of the region in which EC2 offers this machine type.
    pub fn zones_with_type(&self, name: &str) -> Result<Vec<String>, Error> {
        let mut form = self.form("DescribeInstanceTypeOfferings");
        form.put("LocationType", "availability-zone");
        form.filters(&[Filter::new("instance-type", [name])]);
        let mut found = Vec::new();
        self.pages(&form, None, |page| {
            found.extend(page.each("instanceTypeOfferingSet", |item| item.need("location"))?);
            Ok(())
        })?;
        Ok(found)
    }

    /// Returns the health of these instances, even if they are not running. If `ids` is empty,
    /// returns the health of all instances.
    pub fn describe_instance_status(&self, ids: &[String]) -> Result<Vec<InstanceStatus>, Error> {
        let mut form = self.form("DescribeInstanceStatus");
        form.list("InstanceId", ids);
        form.flag("IncludeAllInstances", true);
        let mut found = Vec::new();
        self.pages(&form, ids.is_empty().then_some(PAGE_SIZE), |page| {
            found.extend(page.each("instanceStatusSet", status)?);
            Ok(())
        })?;
        Ok(found)
    }

    /// Returns the last part of the machine's console output, at most 64 KiB. A new machine has no
    /// output for the first few minutes.
    pub fn console_output(&self, id: &str) -> Result<Option<String>, Error> {
        let mut form = self.form("GetConsoleOutput");
        form.put("InstanceId", id);
        self.ask(&form, Idempotency::Idempotent, |reply| {
            let Some(text) = reply.text("output") else { return Ok(None) };
            let encoded: Vec<u8> =
                text.bytes().filter(|byte| !byte.is_ascii_whitespace()).collect();
            let wrong = |error| {
                Error::reply("GetConsoleOutput", format!("<output> is not base64: {error}"))
            };
            let bytes = BASE64.decode(encoded).map_err(wrong)?;
            Ok(Some(String::from_utf8_lossy(&bytes).into_owned()))
        })
    }

    /// Returns the current spot prices for Linux machines of these types, one for each type and
    /// zone.
    pub fn spot_prices(&self, types: &[String]) -> Result<Vec<SpotPrice>, Error> {
        refuse_empty("DescribeSpotPriceHistory", "types", types)?;
        let mut form = self.form("DescribeSpotPriceHistory");
        form.list("InstanceType", types);
        form.list("ProductDescription", ["Linux/UNIX"]);
        // A price history that begins now contains the current price.
        form.put("StartTime", &self.now_rfc3339());

        let mut prices: Vec<SpotPrice> = Vec::new();
        self.pages(&form, Some(PAGE_SIZE), |page| {
            prices.extend(page.each("spotPriceHistorySet", spot_price)?);
            Ok(())
        })?;

        // Keep only the newest price for each type and zone.
        prices.sort_by(|a, b| {
            let key = |price: &SpotPrice| {
                (price.instance_type.clone(), price.zone.clone(), std::cmp::Reverse(price.since))
            };
            key(a).cmp(&key(b))
        });
        prices.dedup_by(|older, newest| {
            older.instance_type == newest.instance_type && older.zone == newest.zone
        });
        Ok(prices)
    }
}

/// Parses one item of EC2's answer to DescribeInstanceTypes. Missing numbers become 0.
fn instance_type(item: Element<'_, '_>) -> Result<InstanceType, Error> {
    let architectures = item
        .child("processorInfo")
        .map(|info| info.texts("supportedArchitectures"))
        .unwrap_or_default();
    let number = |parent: &str, name: &str| {
        item.child(parent).map_or(Ok(None), |parent| parent.parsed::<u64>(name))
    };
    Ok(InstanceType {
        name: item.need("instanceType")?,
        architectures: architectures.iter().map(|text| Architecture::parse(text)).collect(),
        cpus: number("vCpuInfo", "defaultVCpus")?.unwrap_or(0).try_into().unwrap_or(u32::MAX),
        memory_mib: number("memoryInfo", "sizeInMiB")?.unwrap_or(0),
        has_spot: item.texts("supportedUsageClasses").iter().any(|class| class == "spot"),
        is_free_tier: item.is_true("freeTierEligible"),
    })
}

/// Parses one item of EC2's answer to DescribeInstanceStatus.
fn status(item: Element<'_, '_>) -> Result<InstanceStatus, Error> {
    let health_of =
        |name| item.child(name).and_then(|status| status.string("status")).unwrap_or_default();
    let state = item.child("instanceState").and_then(|state| state.text("name"));
    Ok(InstanceStatus {
        id: item.need("instanceId")?,
        state: state.map(InstanceState::parse),
        instance: health_of("instanceStatus"),
        system: health_of("systemStatus"),
        events: item.items("eventsSet").filter_map(|event| event.string("code")).collect(),
    })
}

fn spot_price(item: Element<'_, '_>) -> Result<SpotPrice, Error> {
    Ok(SpotPrice {
        instance_type: item.need("instanceType")?,
        zone: item.string("availabilityZone").unwrap_or_default(),
        price: item.need("spotPrice")?,
        since: item.text("timestamp").and_then(parse_rfc3339),
    })
}
