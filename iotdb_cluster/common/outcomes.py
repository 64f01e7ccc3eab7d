"""Forwards to `dialects.write_outcomes` until the last importers are ported."""

from iotdb_cluster.dialects.write_outcomes import WriteOutcome as WriteOutcome
from iotdb_cluster.dialects.write_outcomes import exceeds_limit as exceeds_limit
from iotdb_cluster.dialects.write_outcomes import is_transient as is_transient
from iotdb_cluster.dialects.write_outcomes import limit_exceeded as limit_exceeded
from iotdb_cluster.dialects.write_outcomes import most_severe as most_severe
from iotdb_cluster.dialects.write_outcomes import outcome_of as outcome_of
from iotdb_cluster.dialects.write_outcomes import outcome_of_code as outcome_of_code
