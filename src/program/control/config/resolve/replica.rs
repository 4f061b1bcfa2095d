//! Resolves `[replica]`, which says where rows are written: to tablets in this process, to tablet
//! servers, or to PostgreSQL. The last kind is handled in `replica_postgres`.

use super::{Resolver, labeled};
use crate::config::file::ReplicaKind;
use crate::config::replica::{GrpcTabletConfig, ReplicaConfig};

impl Resolver<'_> {
    pub(super) fn replica(&mut self) -> ReplicaConfig {
        let section = &self.file.replica;
        if section.kind == ReplicaKind::Embedded {
            return ReplicaConfig::Embedded { tablet_count: section.tablet_count.0 as u32 };
        }

        let array = self.servers_label("replica");
        let servers = labeled(&array, &section.servers);
        if servers.is_empty() {
            let message = "has no entries, but this replica.kind requires at least one";
            self.report.error(&array, message, format!("add [[{array}]] with name and url"));
        }
        self.check_names(servers.iter().map(|(label, it)| (format!("{label}.name"), &it.name)));
        if section.kind == ReplicaKind::Grpc {
            ReplicaConfig::Grpc(self.grpc_tablets(&array))
        } else {
            ReplicaConfig::Postgres(self.postgres_replica(array))
        }
    }

    fn grpc_tablets(&mut self, array: &str) -> Vec<GrpcTabletConfig> {
        self.check_from_keys(array);
        let mut tablets = Vec::new();
        for (label, server) in labeled(array, &self.file.replica.servers) {
            self.check_http_url(&label, &server.url, server.insecure);
            tablets.push(GrpcTabletConfig {
                name: server.name.clone(),
                url: server.url.clone(),
                tls: self.client_files(&label, &server.url, server.tls.as_ref()),
                from_key: server.from_key.clone(),
                list_key: array.to_owned(),
            });
        }
        tablets
    }

    /// Rows are divided by key range if any tablet has a lower bound, and otherwise by hash.
    fn check_from_keys(&mut self, array: &str) {
        let servers = &self.file.replica.servers;
        if servers.iter().all(|server| server.from_key.is_none()) {
            return;
        }
        let mut previous = None;
        for (index, server) in servers.iter().enumerate() {
            let label = format!("{array}[{index}].from_key");
            match &server.from_key {
                // The first tablet stores all keys below the second one's.
                None if index == 0 => {}
                None => {
                    let remedy = "set it on all tablets but the first";
                    self.report.error(&label, "is missing, but other tablets have one", remedy);
                }
                Some(from) => {
                    if previous.is_some_and(|below| below >= from) {
                        let remedy = "order the tablets by their lowest key";
                        self.report.error(&label, "is not in ascending order", remedy);
                    }
                    previous = Some(from);
                }
            }
        }
    }
}
