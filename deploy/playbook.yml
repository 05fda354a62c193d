# Sets up the machines of the group "quarterdeck": ansible-playbook -i INVENTORY --become playbook.yml
# The first host founds the cluster, and makes the tokens. Quarterdeck must be installed on all hosts.
# Variables of the inventory:
#   qd_settings    the options of `qd server --config`, such as {node-arg: [--label=rack=a]}
#   qd_role        replica (the default), or node for a machine without a replica
#   qd_program     the path of qd
- name: Check the machines
  hosts: quarterdeck
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Look for the machine's data
      ansible.builtin.stat:
        path: "{{ (qd_settings | default({})).get('data-dir', '/var/lib/quarterdeck') }}/machine.json"
      register: data

    - name: Found no second cluster
      ansible.builtin.fail:
        msg: The first host has no data, but another one has. Mount its disk, or make another replica the first host.
      when: data.stat.exists and not hostvars[groups['quarterdeck'][0]].data.stat.exists | default(true)

- name: Run Quarterdeck
  hosts: quarterdeck
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  vars:
    qd: "{{ qd_program | default('/opt/quarterdeck/bin/qd') }}"
    settings: "{{ {'name': inventory_hostname_short} | combine(qd_settings | default({})) }}"
    founder: "{{ groups['quarterdeck'][0] }}"
  tasks:
    - name: Write the settings
      ansible.builtin.copy:
        dest: /etc/quarterdeck.yaml
        content: "{{ settings | to_nice_yaml }}"
        mode: "0600"

    # Only a new machine gets a token, because a new token would also admit a machine that you have revoked.
    - name: Join the cluster
      when: inventory_hostname != founder and not data.stat.exists
      block:
        - name: Make a token
          ansible.builtin.command: >-
            {{ qd }} --folder {{ hostvars[founder].get('qd_settings', {}).get('data-dir', '/var/lib/quarterdeck') | quote }}
            token create --{{ qd_role | default('replica') }} --ttl 10m
          delegate_to: "{{ founder }}"
          register: line
          no_log: true

        - name: Replace no machine whose disk may only be unmounted
          ansible.builtin.fail:
            msg: The cluster has this machine, but its data is missing. Mount its disk, or remove the machine first.
          when: line.stderr is search('no answer from( .*)? ' ~ settings.name ~ '[ ,:]')

        - name: Join
          ansible.builtin.command: >-
            {{ qd }} join {{ line.stdout.split()[2] }} --config /etc/quarterdeck.yaml --install
            {{ '--node' if qd_role | default('replica') == 'node' else '' }}
          environment:
            QD_JOIN_TOKEN: "{{ line.stdout.split()[4] }}"

    - name: Run the machine with these settings
      ansible.builtin.command: "{{ qd }} server --config /etc/quarterdeck.yaml --install"
      register: result
      changed_when: "'settings are unchanged' not in result.stderr or 'written:' in result.stderr"
