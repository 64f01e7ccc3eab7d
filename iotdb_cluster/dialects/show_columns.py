"""The columns of SHOW and COUNT results, by the name of the table: `Dialect.show_columns`.

Each entry lists `title` or `title:TYPE`; the default type is TEXT. All versions build the same rows, and a version with
fewer columns shows the first cells of each row.
"""

_SERIES = "Timeseries, Alias, Database, DataType, Encoding, Compression, Tags, Attributes"
_DATABASES = "Database, SchemaReplicationFactor:INT32, DataReplicationFactor:INT32, TimePartitionOrigin:INT64"
_REGIONS = "SchemaRegionGroupNum:INT32, MinSchemaRegionGroupNum:INT32, MaxSchemaRegionGroupNum:INT32"
_NODE = "NodeID:INT32, Status"
_PIPE = "ID, CreationTime, State, PipeSource, PipeProcessor, PipeSink, ExceptionMessage, RemainingEventCount"

_SHARED = {
    "flush tasks": "                             item, value",
    "merges": "storage group, task name, created time, progress, cancelled:BOOLEAN, done:BOOLEAN",
    "locks": "storage group, lock holder",
    "current_timestamp": "CurrentTimestamp:TIMESTAMP",
    "current_user": "CurrentUser",
    "variables": "Variable, Value",
    "clusterid": "ClusterId",
    "cluster": "NodeID:INT32, NodeType, Status, InternalAddress, InternalPort:INT32, Version, BuildInfo",
    "cluster details": (
        "NodeID:INT32, NodeType, Status, InternalAddress, InternalPort:INT32, ConfigConsensusPort, RpcAddress, "
        "RpcPort, MppPort, SchemaConsensusPort, DataConsensusPort, Version, BuildInfo"
    ),
    "datanodes": f"{_NODE}, RpcAddress, RpcPort:INT32, DataRegionNum:INT32, SchemaRegionNum:INT32",
    "available urls": "RpcAddress, RpcPort:INT32",
    "confignodes": f"{_NODE}, InternalAddress, InternalPort:INT32, Role",
    "ainodes": f"{_NODE}, RpcAddress, RpcPort:INT32",
    "regions": (
        "RegionId:INT32, Type, Status, Database, SeriesSlotNum:INT32, TimeSlotNum:INT64, DataNodeId:INT32, "
        "RpcAddress, RpcPort:INT32, InternalAddress, Role, CreateTime, TsFileSize"
    ),
    "queries": "QueryId, DataNodeId:INT32, ElapsedTime:FLOAT, Statement",
    # These are always empty.
    "view": "Timeseries, Database, DataType, Tags, Attributes, ViewType, Source",
    "pipes": f"{_PIPE}, EstimatedRemainingSeconds",
    "pipeplugins": "PluginName, PluginType, ClassName, PluginJar",
    "topics": "TopicName, TopicConfigs",
    "subscriptions": "TopicName, ConsumerGroupName, SubscribedConsumers",
    "models": "ModelId, ModelType, State, Configs, Notes",
}

COLUMNS_0_12 = _SHARED | {
    "timeseries": "timeseries, alias, storage group, dataType, encoding, compression, tags, attributes",
    "count timeseries": "count:INT32",
    "count by level": "column, count:INT32",
    "devices": "devices",
    "devices with database": "devices, storage group",
    "count devices": "devices:INT32",
    "child paths": "child paths",
    "child nodes": "child nodes",
    "count nodes": "count:INT32",
    "databases": "storage group",
    "database details": "storage group",
    "count databases": "storage group:INT32",
    "ttl": "storage group, ttl:INT64",
    "version": "        version",
    "functions": "function name, function type, class name (UDF)",
    "query processlist": "queryId:INT64, statement",
    "triggers": "trigger name, status, event, path, class name, attributes",
}

COLUMNS_0_13 = COLUMNS_0_12 | {
    "devices": "devices, isAligned",
    "devices with database": "devices, storage group, isAligned",
    "templates": "template name",
    "template nodes": "child nodes, dataType, encoding, compression",
    "template paths": "child paths",
}

COLUMNS_1_0 = _SHARED | {
    "timeseries": f"{_SERIES}, Deadband, DeadbandParameters, ViewType",
    "count timeseries": "count(timeseries):INT64",
    "count by level": "Column, count(timeseries):INT64",
    "devices": "Device, IsAligned, Template, TTL(ms)",
    "devices with database": "Device, Database, IsAligned, Template, TTL(ms)",
    "count devices": "count(devices):INT64",
    "child paths": "ChildPaths, NodeTypes",
    "child nodes": "ChildNodes",
    "count nodes": "count(nodes):INT64",
    "databases": f"{_DATABASES}, TimePartitionInterval:INT64",
    "database details": (
        f"{_DATABASES}, TimePartitionInterval:INT64, {_REGIONS}, DataRegionGroupNum:INT32, "
        "MinDataRegionGroupNum:INT32, MaxDataRegionGroupNum:INT32"
    ),
    "count databases": "count:INT32",
    "ttl": "Device, TTL(ms)",
    "version": "Version, BuildInfo",
    "functions": "FunctionName, FunctionType, ClassName(UDF), State",
    "triggers": "TriggerName, Event, Type, State, PathPattern, ClassName, NodeID",
    "templates": "TemplateName",
    "template nodes": "ChildNodes, DataType, Encoding, Compression",
    "template paths": "Paths",
}
