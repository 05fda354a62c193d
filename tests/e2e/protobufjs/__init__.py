"""The parts of ``test_protobufjs``: ``calls`` calls every public gRPC method, and the scripts run protobufjs."""
