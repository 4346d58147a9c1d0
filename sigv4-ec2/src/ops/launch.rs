//! RunInstances, with safe defaults instead of Amazon's.

use super::instances::{self, Instance};
use crate::{Client, Error, Tags, form::Form, retry::Idempotency};
use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
use std::fmt;

/// EC2's limit for user data, before it is encoded as base64.
pub const USER_DATA_BYTES_MAX: usize = 16 << 10;
/// EC2's limit for client tokens, in ASCII characters.
pub const CLIENT_TOKEN_CHARS_MAX: usize = 64;

/// The parameters of a launch. Every instance is launched with a protected metadata service: it
/// requires a session token (IMDSv2), and answers only requests from the instance itself (hop limit
/// 1).
#[derive(Clone)]
pub struct RunInstances {
    /// `ami-…`
    pub image: String,
    /// For example `t4g.micro`.
    pub instance_type: String,
    /// How many to launch. EC2 launches all of them or none.
    pub count: u32,
    /// Identifies this launch. If EC2 receives the same token again within a day, it launches no
    /// further instances: it returns the instances of the first request, or
    /// [`crate::ErrorCode::IdempotentParameterMismatch`] if other parameters differ. At most 64
    /// ASCII characters.
    pub client_token: String,
    /// The name of a key pair.
    pub key_name: Option<String>,
    /// The ids of security groups. Empty means the network's default group.
    pub security_groups: Vec<String>,
    /// `None` means the default subnet of a zone that EC2 chooses.
    pub subnet: Option<String>,
    /// For example `eu-central-1a`; a subnet must be in this zone. `None` means the subnet's zone,
    /// or one that EC2 chooses.
    pub zone: Option<String>,
    /// Whether the instance gets a public IPv4 address. `None` uses the subnet's setting.
    pub public_address: Option<bool>,
    /// Data for cloud-init; at most 16 KiB. Every process on the machine can read it, so it must
    /// not contain long-lived secrets.
    pub user_data: Vec<u8>,
    /// The tags that the instance and its disks get at launch.
    pub tags: Tags,
    /// Whether the network interface gets the tags too. The caller then needs `ec2:CreateTags` for
    /// it.
    pub tags_interface: bool,
    /// `None` uses the disk settings of the image. The disk may then be unencrypted.
    pub root_disk: Option<RootDisk>,
    /// How the instance is paid for.
    pub market: Market,
    /// The name of an instance profile, which gives the machine an IAM role.
    pub instance_profile: Option<String>,
    /// Whether the command `shutdown` inside the machine terminates the machine. Otherwise it only
    /// stops the machine, which is EC2's default.
    pub terminate_on_shutdown: bool,
}

/// The system disk. It is encrypted, and deleted with its instance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RootDisk {
    /// The image's root device: [`crate::Image::root_device`].
    pub device: String,
    /// GiB; `None` means the image's size.
    pub size_gib: Option<u32>,
    /// For example `gp3`.
    pub kind: String,
}

/// How an instance is paid for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Market {
    /// On demand, by the second, until it is terminated.
    #[default]
    OnDemand,
    /// Spare capacity at the current price. Amazon may terminate the instance with two minutes'
    /// notice, and does not start it again.
    Spot {
        /// The highest price in US dollars an hour; `None` means the on-demand price.
        price_max: Option<String>,
    },
}

/// What a burstable instance (T2, T3, T3a, T4g) does when it has used up its CPU credits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CpuCredits {
    /// It slows down to its baseline.
    Standard,
    /// It keeps its speed, and Amazon charges for the further CPU time.
    Unlimited,
}

impl CpuCredits {
    /// EC2's name for the mode.
    pub fn as_str(self) -> &'static str {
        match self {
            CpuCredits::Standard => "standard",
            CpuCredits::Unlimited => "unlimited",
        }
    }

    /// The reverse of [`CpuCredits::as_str`].
    pub fn parse(name: &str) -> Option<CpuCredits> {
        [CpuCredits::Standard, CpuCredits::Unlimited].into_iter().find(|mode| mode.as_str() == name)
    }
}

impl RunInstances {
    /// Describes a launch of one on-demand instance, with the defaults that the fields describe.
    pub fn new(
        image: impl Into<String>,
        instance_type: impl Into<String>,
        client_token: impl Into<String>,
    ) -> RunInstances {
        RunInstances {
            image: image.into(),
            instance_type: instance_type.into(),
            count: 1,
            client_token: client_token.into(),
            key_name: None,
            security_groups: Vec::new(),
            subnet: None,
            zone: None,
            public_address: None,
            user_data: Vec::new(),
            tags: Tags::new(),
            tags_interface: false,
            root_disk: None,
            market: Market::OnDemand,
            instance_profile: None,
            terminate_on_shutdown: false,
        }
    }

    /// Rejects user data, a client token or a count that EC2 would refuse.
    fn check(&self) -> Result<(), Error> {
        let invalid = |reason: String| Err(Error::Parameter { action: ACTION, reason });
        if self.user_data.len() > USER_DATA_BYTES_MAX {
            return invalid(format!(
                "user data has {} bytes, but EC2 accepts at most {USER_DATA_BYTES_MAX}",
                self.user_data.len()
            ));
        }

        let token = &self.client_token;
        if !(1..=CLIENT_TOKEN_CHARS_MAX).contains(&token.len())
            || !token.bytes().all(|byte| byte.is_ascii_graphic())
        {
            return invalid(format!(
                "client token `{token}` must have 1 to {CLIENT_TOKEN_CHARS_MAX} printable ASCII \
                 characters and no spaces"
            ));
        }

        if self.count == 0 {
            return invalid("count is 0, but must be at least 1".to_owned());
        }
        Ok(())
    }

    /// Adds the parameters of the launch to a request's form.
    fn write(&self, form: &mut Form) {
        form.put("ImageId", &self.image);
        form.put("InstanceType", &self.instance_type);
        form.number("MinCount", self.count.into());
        form.number("MaxCount", self.count.into());
        form.put("ClientToken", &self.client_token);
        form.put_some("KeyName", self.key_name.as_deref());

        self.write_network(form);
        form.put_some("Placement.AvailabilityZone", self.zone.as_deref());
        if !self.user_data.is_empty() {
            form.put("UserData", &BASE64.encode(&self.user_data));
        }

        let tagged: &[&str] = if self.tags_interface {
            &["instance", "volume", "network-interface"]
        } else {
            &["instance", "volume"]
        };
        form.tag_specifications(tagged, &self.tags);

        // Require IMDSv2, and let only the instance itself reach the metadata service.
        form.put("MetadataOptions.HttpTokens", "required");
        form.put("MetadataOptions.HttpPutResponseHopLimit", "1");
        form.put("MetadataOptions.HttpEndpoint", "enabled");

        if let Some(disk) = &self.root_disk {
            form.put("BlockDeviceMapping.1.DeviceName", &disk.device);
            form.put("BlockDeviceMapping.1.Ebs.VolumeType", &disk.kind);
            form.flag("BlockDeviceMapping.1.Ebs.Encrypted", true);
            form.flag("BlockDeviceMapping.1.Ebs.DeleteOnTermination", true);
            form.put_some(
                "BlockDeviceMapping.1.Ebs.VolumeSize",
                disk.size_gib.map(|gib| gib.to_string()).as_deref(),
            );
        }

        if let Market::Spot { price_max } = &self.market {
            form.put("InstanceMarketOptions.MarketType", "spot");
            form.put("InstanceMarketOptions.SpotOptions.SpotInstanceType", "one-time");
            form.put("InstanceMarketOptions.SpotOptions.InstanceInterruptionBehavior", "terminate");
            form.put_some("InstanceMarketOptions.SpotOptions.MaxPrice", price_max.as_deref());
        }

        form.put_some("IamInstanceProfile.Name", self.instance_profile.as_deref());
        if self.terminate_on_shutdown {
            form.put("InstanceInitiatedShutdownBehavior", "terminate");
        }
    }

    /// Adds the subnet, the security groups and the choice of a public address to the form. In EC2,
    /// a public address can be turned on or off only on a network interface. All other network
    /// settings must then be set on that interface, too.
    fn write_network(&self, form: &mut Form) {
        let Some(public) = self.public_address else {
            form.list("SecurityGroupId", &self.security_groups);
            form.put_some("SubnetId", self.subnet.as_deref());
            return;
        };

        form.put("NetworkInterface.1.DeviceIndex", "0");
        form.flag("NetworkInterface.1.AssociatePublicIpAddress", public);
        form.flag("NetworkInterface.1.DeleteOnTermination", true);
        form.list("NetworkInterface.1.SecurityGroupId", &self.security_groups);
        form.put_some("NetworkInterface.1.SubnetId", self.subnet.as_deref());
    }
}

const ACTION: &str = "RunInstances";

impl Client {
    /// Launches instances. If an answer is lost, the request is repeated with the same client
    /// token, so the repeated request does not launch a second set of instances. For some seconds,
    /// [`Client::describe_instances`] may not list a new instance.
    ///
    /// # Errors
    ///
    /// [`Error::Parameter`] if the user data, the client token or the count is invalid.
    pub fn run_instances(&self, launch: &RunInstances) -> Result<Vec<Instance>, Error> {
        self.run_instances_with_credits(launch, None)
    }

    /// Like [`Client::run_instances`], with the credit mode of a burstable type. `None` means the
    /// account's default.
    ///
    /// # Errors
    ///
    /// As [`Client::run_instances`]. EC2 refuses a mode for a type that is not burstable.
    pub fn run_instances_with_credits(
        &self,
        launch: &RunInstances,
        credits: Option<CpuCredits>,
    ) -> Result<Vec<Instance>, Error> {
        launch.check()?;
        let mut form = self.form(ACTION);
        launch.write(&mut form);
        form.put_some("CreditSpecification.CpuCredits", credits.map(CpuCredits::as_str));
        self.ask(&form, Idempotency::Idempotent, |reply| {
            reply.each("instancesSet", instances::read)
        })
    }
}

impl fmt::Debug for RunInstances {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Hidden, because user data may hold a token that lets a machine join a cluster.
        let user_data = format!("({} bytes)", self.user_data.len());
        let mut shown = f.debug_struct("RunInstances");
        shown
            .field("image", &self.image)
            .field("instance_type", &self.instance_type)
            .field("count", &self.count);
        shown
            .field("client_token", &self.client_token)
            .field("key_name", &self.key_name)
            .field("subnet", &self.subnet);
        shown
            .field("security_groups", &self.security_groups)
            .field("public_address", &self.public_address);
        shown
            .field("user_data", &user_data)
            .field("tags", &self.tags)
            .field("root_disk", &self.root_disk);
        shown
            .field("zone", &self.zone)
            .field("market", &self.market)
            .field("instance_profile", &self.instance_profile);
        shown
            .field("tags_interface", &self.tags_interface)
            .field("terminate_on_shutdown", &self.terminate_on_shutdown)
            .finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_parameters_are_rejected_before_the_request() {
        let good = RunInstances::new("ami-1", "t4g.micro", "token");
        assert!(good.check().is_ok());
        let invalid_launches = [
            RunInstances { user_data: vec![0; USER_DATA_BYTES_MAX + 1], ..good.clone() },
            RunInstances { client_token: String::new(), ..good.clone() },
            RunInstances { client_token: "x".repeat(65), ..good.clone() },
            RunInstances { client_token: "ü".to_owned(), ..good.clone() },
            RunInstances { count: 0, ..good },
        ];
        for launch in invalid_launches {
            assert!(launch.check().is_err(), "{launch:?}");
        }
    }

    #[test]
    fn user_data_is_not_shown() {
        let launch = RunInstances {
            user_data: b"DISCO1-secret".to_vec(),
            ..RunInstances::new("ami-1", "t4g.micro", "token")
        };
        let shown = format!("{launch:?}");
        assert!(shown.contains("(13 bytes)") && !shown.contains("secret"), "{shown}");
    }
}
