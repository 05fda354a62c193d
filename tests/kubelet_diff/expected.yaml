# The differences from a kubelet that we keep. docs/reference/runtimes.md gives the reason for each `name`.
#
# An entry covers one differing fact if `fields` matches it, and if all patterns of `when` occur in the text of its
# difference. A `lasting` difference leads the pods apart, so it ends the comparison with that agent.

- name: additional variables
  fields: Variable.(POD_(NAME|NAMESPACE|UID|IP)|NODE_NAME|QD_VOLUMES|QD_CONTAINER_ID)
  when: ['^<.*\n\+']
