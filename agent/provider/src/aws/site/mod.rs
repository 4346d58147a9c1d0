//! What a cluster has in AWS besides its machines: a key pair, a security group, a public address,
//! a role, a bucket.
//!
//! `disco` creates these resources. It finds each one again by our tags or by its name, so
//! repeating the creation does not produce a duplicate. The nodes use them, and the leader moves
//! the public address, but nodes never create or delete them. Only this module removes them, so
//! nothing that costs money is forgotten.

mod access;
mod account;
mod bucket;
mod delete_all;
mod disk_policy;
mod drift;
mod identity;
mod network;
mod propagation;
mod same_name;
mod subnet;
mod surviving_disks;

pub use access::{AdmittedSource, PortAccess};
pub use account::{Quota, Refusal};
pub use drift::{drift, repair};
pub use network::PortChanges;
pub use surviving_disks::DataDisk;

use super::{
    AwsProvider,
    error::{aws_error, is_image_gone},
    parameter, tags,
};
use crate::ProviderError;
use disco_model::machines::instance::parameter::SPOT;
use sigv4_ec2::{Architecture, CpuCredits, Image};
use std::collections::BTreeMap;

/// The default instance type: two vCPUs and 1 GiB for about six dollars a month. Disco's own memory
/// limits are designed for it.
pub const INSTANCE_TYPE: &str = "t4g.micro";
/// The default size of a root disk, which is what Ubuntu's images need.
pub const DISK_GIB: u32 = 8;
/// How many characters of the cluster's name go into the names of its resources.
const NAME_LETTERS_MAX: usize = 40;

/// The kind of machines that the user wants.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MachineChoice {
    /// `ami-…`; `None`: the newest Ubuntu LTS.
    pub image: Option<String>,
    pub instance_type: Option<String>,
    pub spot: bool,
    pub disk_gib: Option<u32>,
    /// `None`: the account decides.
    pub cpu_credits: Option<CpuCredits>,
}

/// Whether machines of this type have CPU credits.
pub fn is_burstable(kind: &str) -> bool {
    matches!(kind.split('.').next(), Some("t2" | "t3" | "t3a" | "t4g"))
}

/// Returns the CPU credit mode that these launch parameters ask for. Returns `None` unless the
/// instance type is burstable, because the parameter may be left over from an earlier type.
pub fn cpu_credits(parameters: &BTreeMap<String, String>) -> Option<CpuCredits> {
    let mode = CpuCredits::parse(parameters.get(parameter::CPU_CREDITS)?)?;
    is_burstable(parameters.get(parameter::INSTANCE_TYPE)?).then_some(mode)
}

/// Whether this is one of Canonical's images of Ubuntu Server, from which the default is chosen.
pub fn is_default_image(image: &Image) -> bool {
    use sigv4_ec2::{UBUNTU_OWNER, UBUNTU_OWNER_CHINA, UBUNTU_OWNER_US_GOV};
    [UBUNTU_OWNER, UBUNTU_OWNER_CHINA, UBUNTU_OWNER_US_GOV].contains(&image.owner.as_str())
        && image.name.starts_with("ubuntu/images/")
}

/// Returns the user to log in as, based on the image's name (EC2 User Guide, "Default user name for
/// AMIs").
fn login(image_name: &str) -> &'static str {
    let name = image_name.to_lowercase();
    [("ubuntu", "ubuntu"), ("debian", "admin"), ("fedora", "fedora")]
        .into_iter()
        .find(|(part, _)| name.contains(part))
        .map_or("ec2-user", |(_, user)| user)
}

impl AwsProvider {
    /// The name that all named resources of this cluster share. It uses only characters that both
    /// EC2 and IAM accept.
    pub fn name(&self) -> String {
        let plain = |c: char| if c.is_ascii_alphanumeric() || c == '-' { c } else { '-' };
        let shown: String = self.cluster_name.chars().map(plain).take(NAME_LETTERS_MAX).collect();
        let id = self.cluster.to_string();
        format!("disco-{shown}-{}", &id[..8])
    }

    /// Turns the user's choice of machine into launch parameters. Checks that image and instance
    /// type exist and fit together.
    ///
    /// # Errors
    /// EC2 does not know the image or the type, or they do not fit together.
    pub fn resolve(
        &self,
        choice: &MachineChoice,
    ) -> Result<BTreeMap<String, String>, ProviderError> {
        let instance_type = choice.instance_type.clone().unwrap_or_else(|| INSTANCE_TYPE.into());
        if choice.cpu_credits.is_some() && !is_burstable(&instance_type) {
            let message =
                format!("instance type {instance_type} has no CPU credits: remove `cpu_credits`");
            return Err(ProviderError::Answer { what: message });
        }

        // Choose an image with an architecture that the instance type supports.
        let types = self
            .client
            .describe_instance_types(std::slice::from_ref(&instance_type))
            .map_err(|e| aws_error("look up the instance type", e))?;
        let architectures =
            types.first().map(|described| described.architectures.clone()).unwrap_or_default();
        let image = match &choice.image {
            Some(id) => self.image(id)?,
            None => self.newest_image(&architectures, &instance_type)?,
        };
        if !architectures.is_empty() && !architectures.contains(&image.architecture) {
            let message = format!(
                "image {} is for {}, which instance type {instance_type} does not support",
                image.id,
                image.architecture.as_str()
            );
            return Err(ProviderError::Answer { what: message });
        }

        let root_device = image.root_device.clone().unwrap_or_else(|| "/dev/sda1".into());
        let mut parameters: BTreeMap<String, String> = [
            (parameter::REGION, self.client.region().to_owned()),
            (parameter::IMAGE, image.id.clone()),
            (parameter::ARCHITECTURE, image.architecture.as_str().to_owned()),
            (parameter::USER, login(&image.name).to_owned()),
            (parameter::INSTANCE_TYPE, instance_type),
            (parameter::ROOT_DEVICE, root_device),
            (parameter::DISK, choice.disk_gib.unwrap_or(DISK_GIB).to_string()),
            (SPOT, choice.spot.to_string()),
        ]
        .map(|(name, value)| (name.to_owned(), value))
        .into();
        if let Some(mode) = choice.cpu_credits {
            parameters.insert(parameter::CPU_CREDITS.into(), mode.as_str().into());
        }
        if let Some(endpoint) = &self.endpoint {
            parameters.insert(parameter::ENDPOINT.into(), endpoint.clone());
        }
        Ok(parameters)
    }

    /// Looks up an image. Returns `None` if machines can no longer be launched from it.
    ///
    /// # Errors
    /// EC2 refuses the request, or does not answer.
    pub fn available_image(&self, id: &str) -> Result<Option<Image>, ProviderError> {
        // For a deregistered image, EC2 first returns an empty list, and later an error.
        match self.client.describe_images(&[id.to_owned()], &[], &[]) {
            Ok(images) => Ok(images.into_iter().find(|image| image.is_available)),
            Err(error) if error.code().is_some_and(is_image_gone) => Ok(None),
            Err(error) => Err(aws_error("look up the image", error)),
        }
    }

    fn image(&self, id: &str) -> Result<Image, ProviderError> {
        let images = self
            .client
            .describe_images(&[id.to_owned()], &[], &[])
            .map_err(|e| aws_error("look up the image", e))?;
        images
            .into_iter()
            .next()
            .ok_or_else(|| ProviderError::Answer { what: format!("there is no image {id}") })
    }

    /// Finds the newest Ubuntu LTS image that the instance type can run. Chooses ARM if the type
    /// supports it, or if EC2 lists no architecture. Otherwise chooses Intel.
    fn newest_image(
        &self,
        supported: &[Architecture],
        instance_type: &str,
    ) -> Result<Image, ProviderError> {
        let by_preference = [Architecture::Arm64, Architecture::X86_64];
        let chosen = by_preference
            .iter()
            .find(|architecture| supported.is_empty() || supported.contains(architecture));
        let chosen = chosen.ok_or_else(|| ProviderError::Answer {
            what: format!("instance type {instance_type} supports neither arm64 nor x86_64"),
        })?;

        let image =
            self.client.newest_ubuntu_lts(chosen).map_err(|e| aws_error("look for an image", e))?;
        image.ok_or_else(|| ProviderError::Answer {
            what: format!("there is no Ubuntu LTS image for {} in this region", chosen.as_str()),
        })
    }

    /// Returns the tags for the cluster's key pair, security group, address and role.
    fn own_tags(&self) -> sigv4_ec2::Tags {
        tags::of_cluster(self.cluster, &self.name())
    }
}
