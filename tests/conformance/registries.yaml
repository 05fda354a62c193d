# Agents without containers ask only the registry that test_node_image_volume.py starts.
mirrors:
  "*": {fallback: false}
  "127.0.0.1:25104": {fallback: true}
