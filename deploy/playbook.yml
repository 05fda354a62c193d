# Sets up the machines of the group "quarterdeck": ansible-playbook -i INVENTORY --become playbook.yml
# The first host founds the cluster, and makes the tokens. Quarterdeck must be installed on all hosts.
# A cluster is founded only if all hosts of the group answer and none has any data of a machine, also with --limit.
# Variables of the inventory:
#   qd_settings    the options of `qd server --config`, such as {node-arg: [--label=rack=a]}
#   qd_role        replica (the default), or node for a machine without a replica
#   qd_program     the path of qd
- name: Check the machines
  hosts: quarterdeck
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Choose names for new machines
      ansible.builtin.set_fact:
        qd_names: "{{ qd_names | default({}) | combine({item: hostvars[item].get('qd_settings', {}).get('name', valid)}) }}"
      vars:
        short: "{{ item if item is match('[0-9.]+$|.*:') else item.split('.')[0] }}"
        valid: "{{ short | lower | regex_replace('[^a-z0-9]', '-') | trim('-') }}"
      loop: "{{ groups['quarterdeck'] }}"
      run_once: true

    - name: Look for the machine's data
      ansible.builtin.stat:
        path: "{{ (qd_settings | default({})).get('data-dir', '/var/lib/quarterdeck') }}/machine.json"
      register: data

    - name: Read the machine's name
      ansible.builtin.slurp:
        src: "{{ data.stat.path }}"
      when: data.stat.exists
      register: saved
      no_log: true

    - name: Give no name to two machines
      ansible.builtin.fail:
        msg: "{{ namesakes | join(' and ') }} would have the same name. Set another name in qd_settings."
      vars:
        namesakes: "{{ qd_names | dict2items | selectattr('value', '==', qd_names[inventory_hostname]) | map(attribute='key') | list }}"
      when: not data.stat.exists and namesakes | length > 1

    # Delegation also reaches the hosts that --limit leaves out. A host with only the service may have an unmounted disk.
    - name: Found no second cluster
      when: inventory_hostname == groups['quarterdeck'][0] and not data.stat.exists
      block:
        - name: Look for machines on the other hosts, which must all answer
          ansible.builtin.stat:
            path: >-
              {{ '/etc/systemd/system/quarterdeck.service' if item[1] == 'service' else
                 hostvars[item[0]].get('qd_settings', {}).get('data-dir', '/var/lib/quarterdeck') ~ '/' ~ item[1] }}
          delegate_to: "{{ item[0] }}"
          vars:
            traces: [machine.json, replica/wal, node/format.json, pki/ca.crt, backups/cluster-keys.json, service]
          loop: "{{ groups['quarterdeck'][1:] | product(traces) | list }}"
          register: others

        - name: Stop if another host has a machine
          ansible.builtin.fail:
            msg: >-
              The first host has no data, but another one has: {{ found | join(', ') }}.
              Mount its disk, or make another replica the first host. If all replicas have lost their data, restore
              the cluster with `qd server --restore`.
          vars:
            found: "{{ others.results | selectattr('stat.exists') | map(attribute='item.0') | unique | list }}"
          when: found | length > 0

        - name: Allow a new cluster
          ansible.builtin.set_fact:
            qd_may_found: true

- name: Run Quarterdeck
  hosts: quarterdeck
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  vars:
    qd: "{{ qd_program | default('/opt/quarterdeck/bin/qd') }}"
    saved_names: "{{ saved.content | default('') | b64decode | regex_findall('\"name\": *\"([^\"]+)\"') }}"
    settings: "{{ {'name': (saved_names + [qd_names[inventory_hostname]]) | first} | combine(qd_settings | default({})) }}"
    founder: "{{ groups['quarterdeck'][0] }}"
  tasks:
    - name: Write the settings
      ansible.builtin.copy:
        dest: /etc/quarterdeck.yaml
        content: "{{ settings | to_nice_yaml }}"
        mode: "0600"

    # Only a new machine gets a token, because a new token would also admit a machine that you have revoked.
    # Tasks that handle a token log nothing, so the next task shows their error.
    - name: Join the cluster
      when: inventory_hostname != founder and not data.stat.exists and not ansible_check_mode
      block:
        - name: Make a token
          ansible.builtin.command: >-
            {{ qd }} --folder {{ hostvars[founder].get('qd_settings', {}).get('data-dir', '/var/lib/quarterdeck') | quote }}
            token create --{{ qd_role | default('replica') }} --ttl 10m
          delegate_to: "{{ founder }}"
          register: line
          no_log: true
          failed_when: false

        - name: Check the token
          ansible.builtin.fail:
            msg: "{{ founder }} has made no token: {{ line.stderr | default('') or line.msg }}"
          when: line.rc | default(1) != 0

        - name: Replace no machine whose disk may only be unmounted
          ansible.builtin.fail:
            msg: The cluster has this machine, but its data is missing. Mount its disk, or remove the machine first.
          when: line.stderr is search('no answer from( .*)? ' ~ settings.name ~ '[ ,:]')

        - name: Join
          ansible.builtin.command:
            cmd: >-
              {{ qd }} join {{ line.stdout.split()[2] }} --token-file - --config /etc/quarterdeck.yaml --install
              {{ '--node' if qd_role | default('replica') == 'node' else '' }}
            stdin: "{{ line.stdout.split()[4] }}"
          register: joined
          no_log: true
          failed_when: false

        - name: Check the join
          ansible.builtin.fail:
            msg: "{{ joined.stderr | default('') or joined.msg }}"
          when: joined.rc | default(1) != 0

    # On a host without a machine, this command founds a cluster, and prints tokens.
    - name: Run the machine with these settings
      ansible.builtin.command: "{{ qd }} server --config /etc/quarterdeck.yaml --install"
      when: not ansible_check_mode and (data.stat.exists or qd_may_found | default(false) or joined.rc == 0)
      register: result
      no_log: true
      failed_when: false
      changed_when: "'settings are unchanged' not in result.stderr | default('') or 'written:' in result.stderr"

    - name: Check the machine
      ansible.builtin.fail:
        msg: "{{ result.stderr | default('') or result.msg | default('This host has not joined the cluster.') }}"
      when: not ansible_check_mode and result.rc | default(1) != 0
