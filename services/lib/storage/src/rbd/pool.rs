//! What the monitors and the pool's directory say: capacity, fullness and the list of images.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use serde_json::Value;

use super::Rbd;
use crate::{Error, Space, tool::Tool};

/// Without the image feature `fast-diff`, `rbd du` asks for every object. The provisioned size then stands in.
const USAGE_DEADLINE: Duration = Duration::from_secs(10);

/// An image in a listing.
#[derive(Debug, Default)]
pub(super) struct Listed {
    /// 0 if it cannot be opened, such as after an interrupted deletion.
    pub(super) bytes: u64,
    /// The image in the same pool and namespace that it is a clone of.
    pub(super) parent: Option<String>,
}

impl Rbd {
    /// The names of all images. An OSD answers this, so it also shows that the pool serves reads.
    pub(super) fn names(&self) -> Result<BTreeSet<String>, Error> {
        let names = self.client.query(self.client.pool_spec(), self.on_pool(&["ls"]))?;
        Ok(items(&names).filter_map(|name| Some(name.as_str()?.to_owned())).collect())
    }

    /// All images, by name.
    pub(super) fn images(&self) -> Result<BTreeMap<String, Listed>, Error> {
        let mut images: BTreeMap<_, _> =
            self.names()?.into_iter().map(|name| (name, Listed::default())).collect();
        let output = self.on_pool(&["ls", "--long", "--format", "json"]).output()?;
        // If it cannot open an image, it fails after it has listed the others.
        let rows = self
            .client
            .parse(&output.stdout)
            .map_err(|_| self.client.failure(self.client.pool_spec(), &output))?;
        for row in items(&rows).filter(|row| row["snapshot"].is_null()) {
            if let Some(image) = row["image"].as_str().and_then(|name| images.get_mut(name)) {
                image.bytes = row["size"].as_u64().unwrap_or(0);
                image.parent = self.own_name(&row["parent"]).map(str::to_owned);
            }
        }
        Ok(images)
    }

    /// The name of a parent or child image, if it is in this storage's pool and namespace.
    pub(super) fn own_name<'a>(&self, image: &'a Value) -> Option<&'a str> {
        let namespace = image["pool_namespace"].as_str().unwrap_or_default();
        image["image"]
            .as_str()
            .filter(|_| image["pool"] == *self.client.pool && namespace == self.client.namespace)
    }

    /// The space that one image or all of them occupy with their snapshots; empty if that cannot be had quickly.
    pub(super) fn used_bytes(&self, image: Option<&str>) -> BTreeMap<String, u64> {
        let tool = match image {
            Some(image) => self.client.rbd(&["du"]).value(self.client.spec(image, None)),
            None => self.on_pool(&["du"]),
        };
        let report =
            self.client.query(self.client.pool_spec(), tool.deadline(USAGE_DEADLINE)).unwrap_or_default();
        let mut used = BTreeMap::new();
        for row in items(&report["images"]) {
            if let Some((name, bytes)) = row["name"].as_str().zip(row["used_size"].as_u64()) {
                *used.entry(name.to_owned()).or_default() += bytes;
            }
        }
        used
    }

    /// The capacity of the pool that holds the data, after replication and within its quota.
    pub(super) fn space(&self) -> Result<Space, Error> {
        let pool = self.data_pool.as_ref().unwrap_or(&self.client.pool);
        let report = self.client.ask_monitors(&["df", "detail"])?;
        // A new pool has no statistics for some seconds.
        let stats = items(&report["pools"])
            .find(|row| row["name"] == **pool)
            .map_or(&Value::Null, |row| &row["stats"]);
        let [stored, available, quota] =
            ["stored", "max_avail", "quota_bytes"].map(|key| stats[key].as_u64().unwrap_or(0));
        let free_bytes = if quota == 0 { available } else { available.min(quota.saturating_sub(stored)) };
        Ok(Space::new(stored.saturating_add(free_bytes), free_bytes))
    }

    /// Fails if a pool is full. Ceph would not reject a write to it, but block it until there is room.
    pub(super) fn check_room(&self) -> Result<(), Error> {
        let pools = self.client.ask_monitors(&["osd", "pool", "ls", "detail"])?;
        for name in [Some(&self.client.pool), self.data_pool.as_ref()].into_iter().flatten() {
            let Some(pool) = items(&pools).find(|pool| pool["pool_name"] == **name) else {
                return Err(Error::unusable(
                    &self.client.storage,
                    format!("the pool '{name}' does not exist"),
                ));
            };
            if pool["flags_names"].as_str().unwrap_or_default().split(',').any(|flag| flag == "full") {
                let reason = format!(
                    "Ceph blocks writes to the pool '{name}'; delete volumes, raise its quota or add OSDs"
                );
                return Err(Error::Full { storage: self.client.storage.clone(), reason });
            }
        }
        Ok(())
    }

    fn on_pool(&self, arguments: &[&'static str]) -> Tool {
        let tool = self.client.rbd(arguments).option("--pool", &self.client.pool);
        if self.client.namespace.is_empty() {
            tool
        } else {
            tool.option("--namespace", &self.client.namespace)
        }
    }
}

/// The elements of a JSON array; none for anything else.
pub(super) fn items(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}
