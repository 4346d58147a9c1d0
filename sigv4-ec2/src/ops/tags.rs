//! Operations on tags. Callers tag their resources to find them again later.

use super::{instances::PAGE_SIZE, refuse_empty};
use crate::{Client, Error, Filter, Tags, retry::Idempotency};

/// One tag of one resource.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tagged {
    /// `i-…`, `sg-…`, `vol-…`
    pub resource: String,
    /// `instance`, `security-group`, `volume` …
    pub kind: String,
    /// The tag's key.
    pub key: String,
    /// The tag's value.
    pub value: String,
}

impl Client {
    /// Sets tags of resources. Their other tags do not change.
    pub fn create_tags(&self, resources: &[String], tags: &Tags) -> Result<(), Error> {
        refuse_empty("CreateTags", "resources", resources)?;
        let mut form = self.form("CreateTags");
        form.list("ResourceId", resources);
        form.tags("", tags);
        self.tell(&form, Idempotency::Idempotent)
    }

    /// Removes tags from resources, whatever their values.
    pub fn delete_tags(&self, resources: &[String], keys: &[String]) -> Result<(), Error> {
        refuse_empty("DeleteTags", "resources", resources)?;
        // Without keys, EC2 would remove all tags.
        refuse_empty("DeleteTags", "keys", keys)?;
        let mut form = self.form("DeleteTags");
        form.list("ResourceId", resources);
        for (index, key) in keys.iter().enumerate() {
            form.put(&format!("Tag.{}.Key", index + 1), key);
        }
        self.tell(&form, Idempotency::Idempotent)
    }

    /// Lists the tags that match the filters, on resources of every kind. The filter
    /// `tag:disco:cluster-id`, for example, finds the EC2 resources of a cluster.
    pub fn describe_tags(&self, filters: &[Filter]) -> Result<Vec<Tagged>, Error> {
        let mut form = self.form("DescribeTags");
        form.filters(filters);
        let mut found = Vec::new();
        self.pages(&form, Some(PAGE_SIZE), |page| {
            let read = |item: crate::reply::Element<'_, '_>| {
                let key = item.need("key")?;
                let value = item.string("value").unwrap_or_default();
                Ok(Tagged {
                    resource: item.need("resourceId")?,
                    kind: item.need("resourceType")?,
                    key,
                    value,
                })
            };
            found.extend(page.each("tagSet", read)?);
            Ok(())
        })?;
        Ok(found)
    }
}
