//! What the log keeps of a CDC service beside its records. `state/generation.rs` and `state/disputes.rs` have the rules.

use crate::record::{HybridTime, OpId, SourceTabletId, SourceTransactionId, TableId};
use serde::{Deserialize, Serialize};

/// One thing that the log says of a source with a common clock.
#[derive(Clone, PartialEq, Eq, Debug, Hash, Serialize, Deserialize)]
pub enum CdcItem {
    /// Every stream below this number leaves; the others subscribe, and are shown with a copy.
    GenerationBegun {
        first: SourceTabletId,
    },
    /// A stream carries all of every transaction that commits above this time.
    Subscribed {
        since: HybridTime,
    },
    /// Every stream copies at this time: these tables, or all that it has while a generation joins.
    CopyNamed {
        time: HybridTime,
        tables: Vec<String>,
    },
    /// The stream's tables of that copy are all in the log.
    CopyListed {
        stream: SourceTabletId,
    },
    /// Readers see the copy from this entry and time on.
    CopyShown {
        time: HybridTime,
    },
    /// A replica tablet passes over a write of the generation before: nobody reads until the next one is shown.
    WriteLost,
    /// The service named a tablet that the configuration does not.
    Adopted {
        name: String,
        adoption: Adoption,
    },
    /// The stream's tablet holds no rows any more, and was never read: these have them.
    Retired {
        stream: SourceTabletId,
        successors: Vec<SourceTabletId>,
    },
    /// A stream went on in another history: safe time waits until each of these has asked its service anew.
    Doubted {
        streams: Vec<SourceTabletId>,
    },
    /// The stream's service still has all that was taken.
    Confirmed {
        stream: SourceTabletId,
    },
    Disputed(Dispute),
    /// An operator gave the transaction up: it is aborted, whatever its records say.
    GivenUp {
        transaction: SourceTransactionId,
    },
    /// The highest version that the service has given a table, and the log's version of those columns: it has them now.
    Columns {
        table: TableId,
        source_version: u32,
        version: u32,
    },
}

/// How a stream came that no configuration names.
#[derive(Clone, PartialEq, Eq, Debug, Hash, Serialize, Deserialize)]
pub struct Adoption {
    /// Whoever pulls this stream of the configuration pulls the adopted one, too.
    pub root: String,
    /// The stream's number, if it came while records were read: then other streams wrote its older rows.
    pub child: Option<SourceTabletId>,
}

/// A report was refused for what it says of one transaction.
#[derive(Clone, PartialEq, Eq, Debug, Hash, Serialize, Deserialize)]
pub struct Dispute {
    pub stream: SourceTabletId,
    pub transaction: SourceTransactionId,
    /// Where the refused record stands.
    pub at: OpId,
    /// The stream's writes of the transaction that the replica tablets hold, where its Applying record has come.
    pub stored: Option<u64>,
}
