"""Runs librdkafka's mock cluster and prints its address.

For each input line `NAME PARTITIONS`, it creates a topic and prints the result code. The mock
speaks Kafka's protocol, retains 5 MB per partition, and does not delete records on request.
"""

import ctypes
import sys

kafka = ctypes.CDLL("librdkafka.so.1")
kafka.rd_kafka_new.restype = kafka.rd_kafka_mock_cluster_new.restype = ctypes.c_void_p
kafka.rd_kafka_mock_cluster_bootstraps.restype = ctypes.c_char_p

client = ctypes.c_void_p(kafka.rd_kafka_new(0, None, ctypes.create_string_buffer(256), ctypes.c_size_t(256)))
cluster = ctypes.c_void_p(kafka.rd_kafka_mock_cluster_new(client, 1))
print(kafka.rd_kafka_mock_cluster_bootstraps(cluster).decode(), flush=True)
for line in sys.stdin:
    name, partitions = line.split()
    print(kafka.rd_kafka_mock_topic_create(cluster, name.encode(), int(partitions), 1), flush=True)
