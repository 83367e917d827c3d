"""Reads what Weights & Biases has written offline."""

import json


def wandb_records(path):
    """Return the name, group, config and history of an offline run. Its file is a LevelDB log of protocol buffers."""
    from wandb.proto.wandb_internal_pb2 import Record

    header = 7  # bytes in the file header, and in each record header: checksum (4), length (2), type (1)
    content, records = path.read_bytes(), []
    assert len(content) < 32768, "records of several blocks would be split"
    start = header
    while start < len(content):
        end = start + header + int.from_bytes(content[start + 4 : start + 6], "little")
        records.append(Record.FromString(content[start + header : end]))
        start = end
    (run,) = [record.run for record in records if record.HasField("run")]
    config = {item.key: json.loads(item.value_json) for item in run.config.update}
    history = [
        {item.key or ".".join(item.nested_key): json.loads(item.value_json) for item in record.history.item}
        for record in records
        if record.HasField("history")
    ]
    return {"name": run.display_name, "group": run.run_group, "config": config, "history": history}
